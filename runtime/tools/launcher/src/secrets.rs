//! Replaces `${env:NAME}` and `${file:PATH}` in a setting, so that a project file needs to have no secret.

use std::env;
use std::ffi::OsString;
use std::path::Path;

use tidings_config::config::Secret;

/// The text with the values that it refers to. A path is relative to `dir`. The error quotes no value.
pub(crate) fn insert_secrets(text: &str, dir: &Path) -> Result<String, String> {
    insert_with(text, dir, |name| env::var_os(name))
}

fn insert_with(
    text: &str,
    dir: &Path,
    variable: impl Fn(&str) -> Option<OsString>,
) -> Result<String, String> {
    let mut filled = String::new();
    let mut rest = text;
    while let Some((before, inside)) = rest.split_once("${")
        && let Some((reference, after)) = inside.split_once('}')
    {
        let value = match reference.split_once(':') {
            Some(("env", name)) => variable(name)
                .ok_or_else(|| format!("the variable {name} is not set"))?
                .into_string()
                .map_err(|_| format!("the variable {name} is not valid UTF-8"))?,
            Some(("file", path)) => Secret::read_lines(&dir.join(path))
                .map_err(|why| format!("the file {path} cannot be read: {why}"))?
                .expose()
                .to_owned(),
            // A password may have these characters.
            _ => ["${", reference, "}"].concat(),
        };
        if value.trim().is_empty() {
            return Err(format!("${{{reference}}} is empty, but must contain a secret"));
        }
        filled.push_str(before);
        filled.push_str(&value);
        rest = after;
    }
    filled.push_str(rest);
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn references_are_replaced_once_and_other_text_stays() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("key"), "${env:USER}\n").unwrap();
        let variable = |name: &str| (name == "USER").then(|| OsString::from("ada"));
        let insert = |text: &str| insert_with(text, dir.path(), variable);
        assert_eq!(insert("a://${env:USER}:${file:key}@b").unwrap(), "a://ada:${env:USER}@b");
        assert_eq!(insert("x${y}${env:USER").unwrap(), "x${y}${env:USER");
        assert_eq!(insert("${env:OTHER}").unwrap_err(), "the variable OTHER is not set");
        fs::write(dir.path().join("key"), "\n").unwrap();
        assert!(insert("a://b:${file:key}@c").unwrap_err().contains("it is empty"));
        fs::write(dir.path().join("key"), "\u{feff}two\nlines\r\n").unwrap();
        assert_eq!(insert("${file:key}").unwrap(), "two\nlines");
        assert!(insert("${file:lost}").unwrap_err().starts_with("the file lost cannot be read"));
    }
}
