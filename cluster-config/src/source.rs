//! Reads the text of settings from a file and from environment variables.
//!
//! The `config` crate has such sources too, but they forget the line or the variable that a value
//! comes from.

use std::ffi::OsString;
use std::path::Path;

use ::config::{Map, Source, Value};
use toml::de::{DeTable, DeValue};

use crate::error::ConfigProblem;
use crate::key::{VARIABLE_PREFIX, is_setting, is_table, key_of_variable, nearest_key, path};
use crate::origin::Origin;

/// Environment variable with the path of the configuration file.
pub(crate) const FILE_VARIABLE: &str = "TIDINGS_CONFIG";
/// Environment variable with which the test kits find the binary.
pub(crate) const BINARY_VARIABLE: &str = "TIDINGS_BIN";
/// A setting of an earlier release, which is ignored. Its `tidings up` wrote it into every `node.toml`, and old and new
/// nodes may share their settings during an upgrade.
const REMOVED_KEY: &str = "retention.idle_service";
/// Spelled out, because `key::variable` panics for a key that is no setting.
const REMOVED_VARIABLE: &str = "TIDINGS_RETENTION__IDLE_SERVICE";

/// The text that a source gives for a key.
#[derive(Clone, Debug)]
pub(crate) struct Setting {
    pub(crate) key: String,
    pub(crate) text: String,
    pub(crate) origin: Origin,
}

impl Source for Setting {
    fn clone_into_box(&self) -> Box<dyn Source + Send + Sync> {
        Box::new(self.clone())
    }

    fn collect(&self) -> Result<Map<String, Value>, ::config::ConfigError> {
        let in_table = |value: Value, name: &str| Map::from([(name.to_owned(), value)]).into();
        path(&self.key).into_iter().rfold(self.text.as_str().into(), in_table).into_table()
    }
}

/// Reads a TOML file.
pub(crate) fn from_file(file: &Path) -> Result<Vec<Setting>, ConfigProblem> {
    let text = crate::text_file::read(file).map_err(|error| ConfigProblem::Unreadable {
        file: file.to_owned(),
        reason: error.to_string(),
    })?;
    from_text(&text, file, |_| true)
}

/// Reads those entries at the top level of a file's text whose names are wanted.
pub(crate) fn from_text(
    text: &str,
    file: &Path,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Vec<Setting>, ConfigProblem> {
    let origin_at = |start| {
        let line = text.bytes().take(start).filter(|byte| *byte == b'\n').count() + 1;
        Origin::File { file: file.to_owned(), line }
    };
    let table = DeTable::parse(text).map_err(|error| ConfigProblem::Syntax {
        origin: origin_at(error.span().map_or(0, |span| span.start)),
        reason: error.message().to_owned(),
    })?;
    let wanted = table.into_inner().into_iter().filter(|(name, _)| is_wanted(name.get_ref()));
    from_table(&wanted.collect(), "", &origin_at)
}

fn from_table(
    table: &DeTable<'_>,
    prefix: &str,
    origin_at: &impl Fn(usize) -> Origin,
) -> Result<Vec<Setting>, ConfigProblem> {
    let mut settings = Vec::new();
    for (name, value) in table {
        let key = format!("{prefix}{}", name.get_ref());
        let origin = origin_at(name.span().start);
        match value.get_ref() {
            DeValue::Table(inner) if is_table(&key) => {
                settings.extend(from_table(inner, &format!("{key}."), origin_at)?);
            }
            value if is_setting(&key) => match text_of(value) {
                Ok(text) => settings.push(Setting { key, text, origin }),
                Err(reason) => return Err(ConfigProblem::BadValue { origin, key, reason }),
            },
            _ if key == REMOVED_KEY => {}
            _ => return Err(unknown_key(origin, &key, nearest_key(&key))),
        }
    }
    Ok(settings)
}

fn text_of(value: &DeValue<'_>) -> Result<String, String> {
    match value {
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Integer(number) if number.radix() == 10 => Ok(number.as_str().to_owned()),
        DeValue::Boolean(value) => Ok(value.to_string()),
        DeValue::Array(items) => {
            let items = items.iter().map(|item| text_of(item.get_ref()));
            Ok(items.collect::<Result<Vec<_>, _>>()?.join(","))
        }
        other => Err(format!("expected a string or a whole number, found {}", other.type_str())),
    }
}

/// Reads the environment variables with our prefix.
pub(crate) fn from_variables(
    variables: &[(OsString, OsString)],
) -> Result<Vec<Setting>, ConfigProblem> {
    let is_kubernetes = variables.iter().any(|(name, _)| name == "KUBERNETES_SERVICE_HOST");
    let named = variables.iter().filter_map(|(name, value)| Some((name.to_str()?, value)));
    let setting = |(name, value): (&str, &OsString)| {
        let origin = Origin::Variable(name.to_owned());
        match (key_of_variable(name), value.to_str()) {
            (Ok(key), Some(text)) => Ok(Setting { key, text: text.to_owned(), origin }),
            (Ok(key), None) => {
                let reason = format!("{} bytes that are not valid UTF-8", value.len());
                Err(ConfigProblem::BadValue { origin, key, reason })
            }
            (Err(nearest), _) => Err(unknown_key(origin, name, nearest)),
        }
    };
    named.filter(|(name, _)| is_ours(name, is_kubernetes)).map(setting).collect()
}

/// The problem of a key or a variable that does not exist.
fn unknown_key(origin: Origin, name: &str, nearest: String) -> ConfigProblem {
    // The most similar name would lead to topics at a broker, which are another design.
    let reason = match name {
        "broker.cell" => {
            "a cell has its own table: write [cell] in place of [broker], with number = 2 for the second cell"
        }
        "TIDINGS_BROKER__CELL" => {
            "a cell has its own variables: write TIDINGS_CELL__* in place of TIDINGS_BROKER__*, with \
             TIDINGS_CELL__NUMBER=2 for the second cell"
        }
        _ => return ConfigProblem::UnknownKey { origin, key: name.to_owned(), nearest },
    };
    ConfigProblem::BadValue { origin, key: "broker.cell".to_owned(), reason: reason.to_owned() }
}

/// Whether an environment variable is meant for tidings. Kubernetes gives each pod variables about other services. For
/// a service named tidings these variables are `TIDINGS_PORT` and `TIDINGS_SERVICE_…`, which are not settings.
fn is_ours(name: &str, is_kubernetes: bool) -> bool {
    let Some(rest) = name.strip_prefix(VARIABLE_PREFIX) else { return false };
    let is_about_service = rest.starts_with("PORT") || rest.starts_with("SERVICE_");
    let is_ignored = [FILE_VARIABLE, BINARY_VARIABLE, REMOVED_VARIABLE].contains(&name);
    !(is_ignored || (is_kubernetes && is_about_service))
}
