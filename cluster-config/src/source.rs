//! Reads raw settings from a file, from environment variables and from flags.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use toml::de::{DeTable, DeValue};

use crate::bridge::BRIDGE_KEYS;
use crate::error::ConfigProblem;
use crate::key::{KEYS, VARIABLE_PREFIX, variable};
use crate::origin::Origin;
use crate::setting::{BRIDGES, BROKER_OPTIONS, Setting};

/// Environment variable with the path of the configuration file.
pub(crate) const FILE_VARIABLE: &str = "TIDINGS_CONFIG";

/// The text of one setting, with its origin.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) setting: Setting,
    pub(crate) value: String,
    pub(crate) origin: Origin,
}

/// All settings from one source, and its problems.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    pub(crate) settings: Vec<Found>,
    pub(crate) problems: Vec<ConfigProblem>,
}

/// Reads a TOML file.
pub(crate) fn from_file(file: &Path) -> Settings {
    let mut found = Settings::default();
    let text = match std::fs::read_to_string(file) {
        Ok(text) => text,
        Err(error) => {
            let (file, reason) = (file.to_owned(), error.to_string());
            found.problems.push(ConfigProblem::Unreadable { file, reason });
            return found;
        }
    };
    let place = |start| Origin::File { file: file.to_owned(), line: line_of(&text, start) };
    match DeTable::parse(&text) {
        Ok(table) => read_table(table.get_ref(), "", &place, &mut found),
        Err(error) => {
            let origin = place(error.span().map_or(0, |span| span.start));
            let reason = error.message().to_owned();
            found.problems.push(ConfigProblem::Syntax { origin, reason });
        }
    }
    found
}

/// Reads the environment variables with our prefix.
pub(crate) fn from_variables(variables: &[(OsString, OsString)]) -> Settings {
    let mut found = Settings::default();
    let is_kubernetes = variables.iter().any(|(name, _)| name == "KUBERNETES_SERVICE_HOST");
    for (name, value) in variables {
        let Some(name) = name.to_str().filter(|name| is_ours(name, is_kubernetes)) else {
            continue;
        };
        let origin = Origin::Variable(name.to_owned());
        let Some(setting) = Setting::of_variable(name) else {
            let nearest = nearest(name, KEYS.iter().map(|key| variable(key.name)));
            let problem = ConfigProblem::UnknownKey { origin, key: name.to_owned(), nearest };
            found.problems.push(problem);
            continue;
        };
        match value.to_str() {
            Some(value) => found.settings.push(Found { setting, value: value.to_owned(), origin }),
            None => found.problems.push(not_text(&setting, origin, value)),
        }
    }
    found
}

/// Kubernetes gives each pod variables about other services. For a service named tidings these
/// variables are `TIDINGS_PORT` and `TIDINGS_SERVICE_…`, which are not settings.
fn is_ours(name: &str, is_kubernetes: bool) -> bool {
    let Some(rest) = name.strip_prefix(VARIABLE_PREFIX) else { return false };
    let is_about_service = rest.starts_with("PORT") || rest.starts_with("SERVICE_");
    name != FILE_VARIABLE && !(is_kubernetes && is_about_service)
}

fn not_text(setting: &Setting, origin: Origin, value: &OsStr) -> ConfigProblem {
    let reason = format!("{} bytes that are not valid UTF-8", value.len());
    ConfigProblem::BadValue { origin, key: setting.name(), reason }
}

fn read_table(
    table: &DeTable<'_>,
    prefix: &str,
    place: &impl Fn(usize) -> Origin,
    found: &mut Settings,
) {
    for (name, value) in table {
        let origin = place(name.span().start);
        let name = format!("{prefix}{}", name.get_ref());
        match (value.get_ref(), Setting::named(&name)) {
            // The names of options contain dots, which are tables unless they are in quotes.
            (
                DeValue::Table(inner),
                None | Some(Setting::Option(..) | Setting::BrokerOption(_)),
            ) if is_table(&name) => {
                read_table(inner, &format!("{name}."), place, found);
            }
            (_, None) => {
                let nearest = nearest(&name, names_like(&name));
                found.problems.push(ConfigProblem::UnknownKey { origin, key: name, nearest });
            }
            (value, Some(setting)) => match text_of(value) {
                Ok(value) => found.settings.push(Found { setting, value, origin }),
                Err(reason) => {
                    found.problems.push(ConfigProblem::BadValue { origin, key: name, reason });
                }
            },
        }
    }
}

fn is_table(name: &str) -> bool {
    let is_bridge = name.split_once('.').is_some_and(|(table, _)| table == BRIDGES);
    let is_option = name.starts_with(BROKER_OPTIONS);
    name == BRIDGES
        || is_bridge
        || is_option
        || KEYS.iter().any(|key| key.name.split('.').next() == Some(name))
}

/// The names of all settings, or of a bridge's settings if `name` belongs to a bridge.
fn names_like(name: &str) -> Vec<String> {
    let bridge = name
        .rsplit_once('.')
        .map(|(bridge, _)| bridge)
        .filter(|it| is_table(it) && it.contains('.'));
    match bridge {
        Some(bridge) => BRIDGE_KEYS.iter().map(|key| format!("{bridge}.{}", key.name)).collect(),
        None => KEYS.iter().map(|key| key.name).chain([BRIDGES]).map(str::to_owned).collect(),
    }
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

fn line_of(text: &str, start: usize) -> usize {
    text.bytes().take(start).filter(|byte| *byte == b'\n').count() + 1
}

/// A name that begins like `name`, or else the name with the smallest edit distance.
pub(crate) fn nearest(name: &str, names: impl IntoIterator<Item = String>) -> String {
    let distance =
        |other: &String| (!other.starts_with(name), strsim::damerau_levenshtein(name, other));
    names.into_iter().min_by_key(distance).expect("there is at least one key")
}
