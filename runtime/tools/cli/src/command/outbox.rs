//! `tidings bridge outbox-sql`: the SQL that prepares a PostgreSQL database.

use clap::Args;
use tidings::postgres::SCHEMA;
use tidings_command::context::Context;
use tidings_command::error::CliError;

#[derive(Debug, Args)]
pub(crate) struct Roles {
    /// Also grant this role the privileges that a service needs; can be repeated
    #[arg(long, value_name = "ROLE")]
    service_role: Vec<String>,
    /// Also grant this role the privileges that the nodes' relay needs
    #[arg(long, value_name = "ROLE")]
    relay_role: Option<String>,
}

const SERVICE_RIGHTS: [&str; 5] = [
    "usage on schema tidings",
    "insert on tidings.outbox",
    "execute on function tidings.claim, tidings.emit",
    "select, insert, update on tidings.inbox",
    "select on tidings.relay",
];
const RELAY_RIGHTS: [&str; 4] = [
    "usage on schema tidings",
    "select, delete on tidings.outbox, tidings.inbox",
    "select, insert, update, delete on tidings.outbox_log",
    "select, insert, update on tidings.relay",
];

pub(crate) fn print_sql(context: &Context, roles: &Roles) -> Result<(), CliError> {
    let services = roles.service_role.iter().map(|role| grants(&SERVICE_RIGHTS, role));
    let relay = roles.relay_role.iter().map(|role| grants(&RELAY_RIGHTS, role));
    let parts: Vec<_> = [SCHEMA.to_owned()].into_iter().chain(services).chain(relay).collect();
    context.output.text(parts.join("\n").trim_end())?;
    context.output.hint(
        "next: run this SQL in the database, and add [outbox.NAME] with its url to each node's settings",
    );
    Ok(())
}

fn grants(rights: &[&str], role: &str) -> String {
    let role = role.replace('"', "\"\"");
    rights.iter().map(|right| format!("grant {right} to \"{role}\";\n")).collect()
}
