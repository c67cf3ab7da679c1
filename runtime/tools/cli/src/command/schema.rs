//! `tidings schema`: the event types of topics, and their schemas.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde::Serialize;
use serde_json::value::to_raw_value;
use tidings::api::routes::{
    DescribeEvents, ListSchemas, RegisterSchema, RemoveSchemas, ShowSchemas,
};
use tidings::api::{
    CommandLine, JsonSchema, RegisterQuery, RemoveSchemasQuery, SchemaInfo, TopicTypeInfo,
    TopicTypesInfo,
};
use tidings_client::NodeClient;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::count_noun;

use crate::command::cell_text::tell_cells;
use crate::command::schema_check::{self, read_json};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List event types with their schemas and the services that handle them
    Ls {
        /// List only this topic's types
        topic: Option<String>,
    },
    /// Print an event type's schemas, newest first
    Show(TypeOnTopic),
    /// Register a JSON Schema; the libraries do this automatically for their event types
    Put {
        #[command(flatten)]
        of: TypeOnTopic,
        /// JSON Schema file; its "x-key": "/field" names the key field, or a list names several
        file: PathBuf,
        /// Register it as the schema that this service decodes, not as a contract for publishers
        #[arg(long = "service", value_name = "SERVICE")]
        group: Option<String>,
        /// Apply only to the cell you are connected to, not to all cells
        #[arg(long)]
        this_cell: bool,
    },
    /// Remove an event type's schemas
    Rm {
        #[command(flatten)]
        of: TypeOnTopic,
        /// The service or credential that owns the schemas, or '*' for all; required if the type has several owners
        #[arg(long)]
        owner: Option<String>,
        /// Keep each owner's newest version, for example after a deploy
        #[arg(long)]
        keep_newest: bool,
        /// Apply only to the cell you are connected to, not to all cells
        #[arg(long)]
        this_cell: bool,
    },
    Check(schema_check::Args),
    /// Print an AsyncAPI 3 document describing all topics, types and services
    Asyncapi,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TypeOnTopic {
    /// Name of the topic
    topic: String,
    /// Event type with version, such as user.signed_up.v1
    #[arg(value_name = "TYPE")]
    event_type: String,
}

#[derive(Serialize)]
struct Row<'a> {
    topic: &'a str,
    #[serde(flatten)]
    info: &'a TopicTypeInfo,
}

const HEADER: [&str; 6] = ["TOPIC", "TYPE", "KEY", "CHECKED BY", "SCHEMAS", "CONSUMERS"];

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    let server = match command {
        Command::Put { this_cell: false, .. } | Command::Rm { this_cell: false, .. } => {
            context.client_of_any_cell()?
        }
        _ => context.client()?,
    };
    let output = &context.output;
    match command {
        Command::Ls { topic } => {
            let topics: Vec<TopicTypesInfo> = match topic {
                Some(topic) => vec![server.call(ShowSchemas::request(&topic)).await?],
                None => server.call(ListSchemas::request()).await?,
            };
            let rows = topics
                .iter()
                .flat_map(|it| it.types.iter().map(|info| Row { topic: &it.topic, info }));
            output.list(&rows.collect::<Vec<_>>(), &HEADER, cells)?;
            output.next(&["tidings schema show TOPIC TYPE", "tidings schema put TOPIC TYPE FILE"]);
        }
        Command::Show(of) => {
            let types = server.call(ShowSchemas::request(&of.topic)).await?.types.into_iter();
            let schemas: Vec<_> = types
                .filter(|it| it.event_type == of.event_type)
                .flat_map(|it| it.schemas)
                .collect();
            output.one(&schemas, |schemas| match schemas.as_slice() {
                [] => format!("{} has no schema on {}", of.event_type, of.topic),
                schemas => schemas.iter().map(schema_text).collect::<Vec<_>>().join("\n\n"),
            })?;
            output.next(&["tidings schema check"]);
        }
        Command::Put { of, file, group, this_cell } => {
            put(
                context,
                &server,
                &of,
                &file,
                RegisterQuery { service: group, all_cells: !this_cell },
            )
            .await?
        }
        Command::Rm { of, owner, keep_newest, this_cell } => {
            let query = RemoveSchemasQuery { owner, keep_newest, this_cell };
            let removed =
                server.call(RemoveSchemas::request(&of.topic, &of.event_type, &query)).await?;
            output.one(&removed, |it| {
                format!("removed {} of {}", count_noun(it.removed.into(), "schema"), of.event_type)
            })?;
            output.hint(match removed.removed {
                0 => "no schema matched; check the type and the owner",
                _ => "a service registers its schemas again when it restarts",
            });
            output.next(&[&format!("tidings schema ls {}", of.topic)]);
        }
        Command::Check(args) => schema_check::run(context, &server, args).await?,
        Command::Asyncapi => {
            let document = server.call(DescribeEvents::request()).await?;
            output.one(&document, |document| format!("{document:#}"))?;
        }
    }
    Ok(())
}

async fn put(
    context: &Context,
    server: &NodeClient,
    of: &TypeOnTopic,
    file: &Path,
    query: RegisterQuery,
) -> Result<(), CliError> {
    let schema = read_json(file)?;
    let output = &context.output;
    for (keyword, given) in [("x-topic", &of.topic), ("x-type", &of.event_type)] {
        if let Some(own) = schema.get(keyword).filter(|own| *own != given) {
            let reason = format!("its {keyword} is {own}, but the command specifies {given}");
            return Err(CliError::File { path: file.to_owned(), reason });
        }
    }
    let schema = JsonSchema(to_raw_value(&schema).expect("it was read as JSON"));
    let registered =
        server.call(RegisterSchema::request(&of.topic, &of.event_type, &query, &schema)).await?;
    output.one(&registered, |_| {
        format!("the schema of {} is registered on {}", of.event_type, of.topic)
    })?;
    tell_cells(output, &registered.cells);
    for warning in &registered.warnings {
        output.hint(&format!("warning: {warning}"));
    }

    let topic = server.call(ShowSchemas::request(&of.topic)).await?;
    match query.service.as_deref() {
        Some(group) if !topic.consumers.iter().any(|it| it == group) => {
            output.hint(&format!("no service {group} reads {}; check both names", of.topic));
        }
        None if topic.consumers.is_empty() => {
            output.hint(&format!(
                "no service reads {} yet; check the name with `tidings topic ls`",
                of.topic
            ));
        }
        _ => {}
    }
    let mut schemas =
        topic.types.iter().filter(|it| it.event_type == of.event_type).flat_map(|it| &it.schemas);
    if let Some(earlier) = schemas.find(|schema| schema.is_enforced && !schema.is_newest) {
        let remove = CommandLine::new("tidings schema rm")
            .operand(&of.topic)
            .operand(&of.event_type)
            .flag("--keep-newest")
            .option("--owner", &earlier.owner)
            .to_string();
        output.hint("earlier versions still accept events, until they are removed");
        output.next(&["tidings schema check", &remove]);
    } else {
        output.next(&["tidings schema check"]);
    }
    Ok(())
}

fn cells(Row { topic, info }: &Row<'_>) -> Vec<String> {
    let or_dash =
        |names: &[String]| if names.is_empty() { "-".to_owned() } else { names.join(", ") };
    let enforced = || info.schemas.iter().filter(|it| it.is_enforced);
    let owners = enforced().filter(|it| it.is_newest).map(|it| format!("{} {}", it.role, it.owner));
    vec![
        (*topic).to_owned(),
        info.event_type.clone(),
        or_dash(enforced().find_map(|it| it.key.clone()).as_slice()),
        or_dash(&owners.collect::<Vec<_>>()),
        info.schemas.len().to_string(),
        or_dash(&info.consumers),
    ]
}

fn schema_text(info: &SchemaInfo) -> String {
    let version = if info.is_newest { "newest version" } else { "earlier version" };
    let effect =
        if info.is_enforced { "events are checked against it" } else { "only for comparison" };
    format!("{} {}, {version}; {effect}\n{:#}", info.role, info.owner, info.schema)
}
