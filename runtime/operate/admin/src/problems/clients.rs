//! The problem of consumers over HTTP that are refused, as they are after a rollback.

use tidings_api::{GroupInfo, ProblemInfo, printable, shell_quote};

use crate::problems::text::{count, problem};
use crate::refused_clients::Lack;

/// `clients` lack a topic or a type, of which at most `n_unsettled` events are pending.
pub(crate) fn clients_refused(
    group: &GroupInfo,
    lack: &Lack,
    clients: &[&str],
    n_unsettled: u64,
) -> ProblemInfo {
    let GroupInfo { name, service, state, .. } = group;
    let (noun, lacked, verb) = match lack {
        Lack::Topic(topic) => ("topic", printable(topic), "unsubscribe"),
        Lack::Type(kind) => ("type", printable(kind), "forget"),
    };
    let give_up = format!("tidings group {verb} {name} --{noun} {}", shell_quote(&lacked));
    let choice = format!(
        "All events wait. Start a version that names it, or give the {noun} up if that version is withdrawn"
    );
    let (severity, advice, command) = match n_unsettled {
        _ if state != "not_running" => (
            2,
            "Only the newer version gets events, so finish its deploy.".to_owned(),
            format!("tidings group show {name}"),
        ),
        0 => (
            4,
            format!("{choice}: no pending event has it, and the group keeps its position."),
            give_up,
        ),
        _ => (
            4,
            format!(
                "{choice}: up to {} would then never be handled.",
                count(n_unsettled, "pending event", "pending events")
            ),
            format!("{give_up} --dry-run"),
        ),
    };
    ProblemInfo {
        detail: format!(
            "Another version has added this {noun} to the group, so these clients get 409: {}. {advice}",
            clients.join(", ")
        ),
        service: Some(service.clone()),
        group: Some(name.clone()),
        command,
        ..problem(
            severity,
            "clients_refused",
            format!("HTTP clients of {name} are refused: they lack the {noun} {lacked}"),
        )
    }
}
