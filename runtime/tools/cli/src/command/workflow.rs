//! `tidings workflow`: list, show, signal, cancel, resume and restart workflow runs, and wait for their results.

use clap::Subcommand;
use serde::Serialize;
use serde_json::value::RawValue;
use tidings::api::routes::{
    CancelEvents, ListRuns, ListServices, Publish, RestartRun, ResumeRun, ShowRun,
};
use tidings::api::{
    CancellationOutcome, CancellationRequest, EventBody, HeaderPairs, PublishQuery,
    RestartRunRequest, RunDetail, RunInfo, RunPageQuery, RunSelector, RunStatus, SignalTypeInfo,
    Text, printable,
};
use tidings_client::NodeClient;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_types::workflow::RUN_HEADER;

use crate::command::publish::content;
use crate::command::workflow_text::run_command;
use crate::command::{reply, workflow_text};

/// The most runs that a node puts on a page.
const PAGE_RUNS_MAX: usize = 1_000;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List runs, with what each one waits for
    Ls(ListArgs),
    /// Show a run's timeline and buffered signals
    Show(Run),
    /// Wait up to --timeout for a run to finish, and print its result
    Result(Run),
    /// Send an event to one run
    Signal(SignalArgs),
    /// Cancel a run, and let it compensate
    Cancel {
        #[command(flatten)]
        run: Run,
        /// End the run without calling its function, and skip its compensation
        #[arg(long)]
        force: bool,
    },
    /// Continue a paused or retrying run now
    Resume(Run),
    /// Start a finished run again, from one of its operations
    Restart(RestartArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Run {
    /// Name of the service
    service: String,
    /// The run's key
    key: String,
    /// The start event's ID [default: the key's current run, or else the one that finished last]
    #[arg(long)]
    id: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Name of the service [default: all services with workflows]
    service: Option<String>,
    /// List only runs with these statuses, comma-separated: open, queued, running, waiting, retrying, paused,
    /// cancelling, completed, failed, cancelled
    #[arg(long)]
    status: Option<String>,
    /// List only the workflow with this start event type
    #[arg(long, value_name = "TYPE")]
    workflow: Option<String>,
    /// List only this key's runs
    #[arg(long, conflicts_with = "prefix")]
    key: Option<String>,
    /// List only keys that start with this text
    #[arg(long)]
    prefix: Option<String>,
    /// List at most this many runs per service
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Continue a previous listing from this cursor
    #[arg(long, allow_hyphen_values = true, requires = "service")]
    cursor: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SignalArgs {
    #[command(flatten)]
    run: Run,
    /// Payload as JSON, or - for standard input
    data: String,
    /// The signal's event type; needed if the workflow receives several
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<String>,
    /// Wait for the run's reply to the signal, and print it
    #[arg(long)]
    reply: bool,
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("point").required(true))]
pub(crate) struct RestartArgs {
    #[command(flatten)]
    run: Run,
    /// Run this step or wait and all later ones again, and replay the earlier ones
    #[arg(long, value_name = "NAME", group = "point")]
    from: Option<String>,
    /// Run everything again
    #[arg(long, group = "point")]
    from_start: bool,
    /// Replay everything, and go on after it
    #[arg(long, group = "point")]
    from_end: bool,
    /// Restart although the run may have undone its earlier work
    #[arg(long)]
    force: bool,
    /// List what would happen again, and change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Serialize)]
struct ListedRun {
    service: String,
    #[serde(flatten)]
    run: RunInfo,
}

impl Run {
    fn selector(&self) -> RunSelector {
        RunSelector { key: self.key.clone(), id: self.id.clone() }
    }

    async fn detail(&self, client: &NodeClient) -> Result<RunDetail, CliError> {
        Ok(client.call(ShowRun::request(&self.service, &self.selector())).await?)
    }

    async fn find_id(&self, client: &NodeClient) -> Result<String, CliError> {
        match &self.id {
            Some(id) => Ok(id.clone()),
            None => Ok(self.detail(client).await?.run.id),
        }
    }

    fn command(&self, verb: &str, id: &str) -> String {
        run_command(verb, &self.service, &self.key, id)
    }
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    match command {
        Command::Ls(args) => list(context, &args).await,
        Command::Show(run) => show(context, &run).await,
        Command::Result(run) => result(context, &run).await,
        Command::Signal(args) => signal(context, &args).await,
        Command::Cancel { run, force } => cancel(context, &run, force).await,
        Command::Resume(run) => resume(context, &run).await,
        Command::Restart(args) => restart(context, args).await,
    }
}

async fn list(context: &Context, args: &ListArgs) -> Result<(), CliError> {
    let client = context.client()?;
    let output = &context.output;
    let services = match &args.service {
        Some(service) => vec![service.clone()],
        None => {
            let all = client.call(ListServices::request()).await?;
            all.into_iter().filter(|it| it.runs.is_some()).map(|it| it.name).collect()
        }
    };
    let mut runs = Vec::new();
    let mut hints = Vec::new();
    let mut now_ms = 0;
    for service in services {
        let mut query = RunPageQuery {
            status: args.status.clone(),
            workflow: args.workflow.clone(),
            prefix: args.prefix.clone().unwrap_or_default(),
            key: args.key.clone(),
            cursor: args.cursor.clone().unwrap_or_default(),
            limit: None,
        };
        let mut n_left = args.limit as usize;
        let mut is_partial = false;
        let last = loop {
            query.limit = Some(n_left.min(PAGE_RUNS_MAX));
            let mut page = client.call(ListRuns::request(&service, &query)).await?;
            n_left = n_left.saturating_sub(page.runs.len());
            is_partial |= page.is_partial;
            runs.extend(page.runs.drain(..).map(|run| ListedRun { service: service.clone(), run }));
            match &page.cursor {
                Some(cursor) if n_left > 0 => query.cursor.clone_from(cursor),
                _ => break page,
            }
        };
        now_ms = last.now_ms;
        if is_partial {
            output.warn(&format!(
                "{service} has too many unhandled events to search, so some runs may be missing or shown as waiting"
            ));
        }
        hints.extend(
            last.cell
                .map(|cell| format!("this list includes only {service}'s runs in cell {cell}")),
        );
        hints.extend(last.cursor.map(|cursor| {
            format!(
                "{service} may have more runs: raise --limit, or list it with --cursor {cursor}"
            )
        }));
    }
    output.list(&runs, &workflow_text::LIST_HEADER, |it| {
        workflow_text::cells(&it.service, &it.run, now_ms)
    })?;
    for hint in hints {
        output.hint(&hint);
    }
    let stuck =
        runs.iter().find(|it| matches!(it.run.status, RunStatus::Paused | RunStatus::Retrying));
    match stuck.or_else(|| runs.first()) {
        Some(ListedRun { service, run }) => {
            output.next(&[&run_command("show", service, &run.key, &run.id)])
        }
        None => output.hint("no runs"),
    }
    Ok(())
}

async fn show(context: &Context, run: &Run) -> Result<(), CliError> {
    let detail = run.detail(&context.client_of_any_cell()?).await?;
    context.output.one(&detail, workflow_text::show)?;
    let next = match detail.run.status {
        RunStatus::Paused | RunStatus::Retrying if detail.run.event.is_some() => {
            run.command("resume", &detail.run.id)
        }
        RunStatus::Failed if detail.run.event.is_none() => {
            run.command("restart --from-start --dry-run", &detail.run.id)
        }
        _ => run.command("result", &detail.run.id),
    };
    context.output.next(&[&detail.restarted_as.map_or(next, |id| run.command("show", &id))]);
    Ok(())
}

async fn result(context: &Context, run: &Run) -> Result<(), CliError> {
    let client = context.client_of_any_cell()?;
    let id = run.find_id(&client).await?;
    let found = client.wait_for_run(&run.service, &run.key, &id).await?;
    let reason =
        found.error.as_deref().map(|it| format!(": {}", printable(it))).unwrap_or_default();
    let (exit, what) = match &found.status {
        RunStatus::Completed => {
            return context
                .output
                .one(&found, |it| it.result.as_deref().map_or("null", RawValue::get).to_owned());
        }
        RunStatus::Failed => (1, format!("failed{reason}")),
        RunStatus::Cancelled => (1, "was cancelled".to_owned()),
        status => (4, format!("is still {status}{reason}")),
    };
    Err(run_error(run, &id, exit, &what))
}

async fn signal(context: &Context, args: &SignalArgs) -> Result<(), CliError> {
    let SignalArgs { run, kind, .. } = args;
    let data = content(&args.data)?;
    let client = context.client_of_any_cell()?;
    let RunDetail { run: info, token, receives, .. } = run.detail(&client).await?;
    if info.status.is_finished() {
        let what = format!("has already finished ({}), so nothing was sent", info.status);
        return Err(run_error(run, &info.id, 1, &what));
    }
    let signal = signal_type(&receives, kind.as_deref())?;
    let event = EventBody {
        kind: Text(signal.kind.as_str().into()),
        key: Some(Text(run.key.as_str().into())),
        headers: Some(HeaderPairs(vec![(Text(RUN_HEADER.into()), Text(token.into()))])),
        data: Some(&data),
        ..EventBody::default()
    };
    if args.reply {
        let published = client.ask(&run.service, &signal.topic, &event).await?;
        return reply::show(context, &run.service, &published);
    }
    let published =
        client.call(Publish::request(&signal.topic, &PublishQuery::default(), &event)).await?;
    context
        .output
        .one(&published, |_| format!("sent {} to run {}", signal.kind, printable(&info.id)))?;
    for warning in &published.warnings {
        context.output.warn(warning);
    }
    context.output.next(&[&run.command("show", &info.id)]);
    Ok(())
}

fn signal_type<'a>(
    receives: &'a [SignalTypeInfo],
    kind: Option<&str>,
) -> Result<&'a SignalTypeInfo, CliError> {
    let found = match (receives, kind) {
        ([], _) => {
            return Err(CliError::Usage {
                what: "this workflow receives no signals".to_owned(),
                help: "declare the event type in its `receives`; nothing was sent",
            });
        }
        ([only], None) => Some(only),
        _ => receives.iter().find(|it| Some(it.kind.as_str()) == kind),
    };
    found.ok_or_else(|| CliError::Usage {
        what: format!("this workflow receives {}", workflow_text::signal_types(receives)),
        help: "choose one with --type; nothing was sent",
    })
}

async fn cancel(context: &Context, run: &Run, force: bool) -> Result<(), CliError> {
    let client = context.client_of_any_cell()?;
    let id = run.find_id(&client).await?;
    let request = CancellationRequest {
        key: Some(run.key.clone()),
        run: Some(id.clone()),
        force: force.then_some(true),
        ..CancellationRequest::default()
    };
    let done = client.call(CancelEvents::request(&run.service, &request)).await?;
    let shown = printable(&id);
    context.output.one(&done, |done| match &done.outcome {
        CancellationOutcome::Cancelling if force => {
            format!("run {shown} ends without compensation, as soon as an instance takes it")
        }
        CancellationOutcome::Cancelling => {
            format!("cancelling run {shown}; it may compensate first")
        }
        CancellationOutcome::TooLate => format!("too late: run {shown} has already finished"),
        outcome => format!("run {shown}: {outcome}"),
    })?;
    context.output.next(&[&run.command("show", &id)]);
    Ok(())
}

async fn resume(context: &Context, run: &Run) -> Result<(), CliError> {
    let client = context.client_of_any_cell()?;
    let done = client.call(ResumeRun::request(&run.service, &run.selector())).await?;
    if !done.resumed {
        let what = format!("is {}, and has no failed event to retry", done.status);
        return Err(run_error(run, &done.id, 1, &what));
    }
    context.output.one(&done, |done| format!("resumed run {}", printable(&done.id)))?;
    context.output.next(&[&run.command("show", &done.id)]);
    Ok(())
}

async fn restart(context: &Context, args: RestartArgs) -> Result<(), CliError> {
    let RestartArgs { run, from, from_start, from_end, force, dry_run } = args;
    let RunSelector { key, id } = run.selector();
    let request = RestartRunRequest { key, id, from, from_start, from_end, force, dry_run };
    let client = context.client_of_any_cell()?;
    let done = client.call(RestartRun::request(&run.service, &request)).await?;
    context.output.one(&done, workflow_text::restart)?;
    match (&done.new_id, &done.needs_force) {
        (Some(id), _) => context.output.next(&[&run.command("result", id)]),
        (None, Some(reason)) => {
            context.output.warn(&format!("this needs --force: {}", printable(reason)))
        }
        (None, None) => context.output.hint("nothing was changed; repeat this without --dry-run"),
    }
    Ok(())
}

fn run_error(run: &Run, id: &str, exit: u8, what: &str) -> CliError {
    CliError::Node {
        exit,
        code: "T0641",
        what: format!("run {} {what}", printable(id)),
        help: format!("`{}` shows its timeline", run.command("show", id)),
    }
}
