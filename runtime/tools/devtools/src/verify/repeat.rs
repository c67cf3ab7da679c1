//! The command line that repeats a run.

use tidings_command::output::shell_quote;

/// The user's own command line, with the seed of the run. `kind` and `seed` are given if the user has left them out.
///
/// It lacks `--data`, because a run refuses a directory that has been used.
pub(super) fn command_line(
    arguments: impl IntoIterator<Item = String>,
    kind: Option<&str>,
    seed: Option<u64>,
) -> String {
    let mut arguments = arguments.into_iter();
    let mut words = vec!["tidings".to_owned()];
    let mut program = Vec::new();
    while let Some(word) = arguments.next() {
        match word.as_str() {
            "--" => program.extend(std::iter::once(word).chain(&mut arguments)),
            "--data" => drop(arguments.next()),
            _ if word.starts_with("--data=") => {}
            _ => words.push(word),
        }
    }
    words.extend(kind.map(str::to_owned));
    if let Some(seed) = seed {
        words.extend(["--seed".to_owned(), seed.to_string()]);
    }
    words.iter().chain(&program).map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> impl Iterator<Item = String> {
        line.split(' ').map(str::to_owned)
    }

    /// The printed command works in a shell and repeats the run.
    #[test]
    fn commands_repeat_the_run() {
        assert_eq!(
            command_line(words("verify"), Some("cluster"), Some(7)),
            "tidings verify cluster --seed 7"
        );
        assert_eq!(
            command_line(words("verify bank --data d --seed 7 --fault kill:3s"), None, None),
            "tidings verify bank --seed 7 --fault kill:3s"
        );
        assert_eq!(
            command_line(
                words("verify program --data=d --publish a&b -- shop --data e"),
                None,
                Some(7)
            ),
            "tidings verify program --publish 'a&b' --seed 7 -- shop --data e"
        );
    }
}
