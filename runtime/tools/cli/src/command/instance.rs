//! `tidings service instances`: lists the service instances of a cluster.

use tidings::api::routes::ListInstances;
use tidings::api::{InstanceInfo, InstanceState};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::table;

const HEADER: [&str; 9] = [
    "INSTANCE",
    "STATE",
    "CREDENTIAL",
    "PROGRAM",
    "VERSION",
    "HOST",
    "PID",
    "SERVICES",
    "LAST-ERROR",
];
/// The number of characters to which `tidings status` cuts errors.
const ERROR_CHARS_MAX: usize = 60;

pub(crate) async fn list(context: &Context) -> Result<(), CliError> {
    let instances = context.client()?.call(ListInstances::request()).await?;
    let output = &context.output;
    output.list(&instances, &HEADER, |instance| cells(instance, usize::MAX))?;
    if instances.is_empty() {
        output.hint(
            "no instances: to run a program as an instance, set TIDINGS_CONNECT and TIDINGS_CREDENTIAL",
        );
        output.next(&["tidings credential create --help"]);
    } else if instances.iter().all(|it| it.state == InstanceState::Ready && it.silent_ms.is_none())
    {
        output.next(&["tidings service ls"]);
    } else {
        output.next(&["tidings status"]);
    }
    Ok(())
}

/// The table for `tidings status`.
pub(crate) fn instances_table(instances: &[InstanceInfo]) -> String {
    table(&HEADER, instances.iter().map(|instance| cells(instance, ERROR_CHARS_MAX)))
}

fn cells(instance: &InstanceInfo, n_error_chars_max: usize) -> Vec<String> {
    let InstanceInfo {
        id, credential, program, version, host, pid, joined_services: groups, ..
    } = instance;
    let mut error = instance.last_error.clone().unwrap_or_default();
    if let Some((end, _)) = error.char_indices().nth(n_error_chars_max) {
        error.replace_range(end.., "…");
    }
    let cells = [
        id.clone(),
        state_label(instance),
        credential.clone(),
        program.clone(),
        version.clone(),
        host.clone(),
        if *pid == 0 { String::new() } else { pid.to_string() },
        groups.join(","),
        instance.last_error_at.as_ref().map_or_else(String::new, |time| format!("{time} {error}")),
    ];
    cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { cell }).into()
}

fn state_label(instance: &InstanceInfo) -> String {
    if instance.is_revoked {
        "revoked".to_owned()
    } else if instance.silent_ms.is_some() && instance.state != InstanceState::Lost {
        "silent".to_owned()
    } else {
        instance.state.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_instance_is_not_listed_as_ready() {
        let ready = InstanceInfo { state: InstanceState::Ready, ..InstanceInfo::default() };
        assert_eq!(state_label(&ready), "ready");
        let silent = InstanceInfo { silent_ms: Some(12_000), ..ready };
        assert_eq!(state_label(&silent), "silent");
        assert_eq!(state_label(&InstanceInfo { state: InstanceState::Lost, ..silent }), "lost");
    }
}
