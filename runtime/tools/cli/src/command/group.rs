//! The commands of `tidings service` that concern its group: list, show, pause, seek, retry and give up events.

use clap::Subcommand;
use tidings::api::routes::{
    AddDeadLetter, ListRetrying, ListServices, PauseService, RemoveService, RenameService,
    ResumeService, Retry, ShowService, Unsubscribe,
};
use tidings::api::{
    DeadLetterRequest, DryRunQuery, EventRef, PauseRequest, RemoveServiceQuery, RemovedServiceInfo,
    RemovedSubscriptionInfo, RenameRequest, RetryRequest, RetryingEventInfo, RetryingList,
    ServiceInfo, SubscriptionInfo,
};
use tidings_client::NodeClient;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{Output, count, count_noun, removed, table};
use tidings_types::credential::TopicPattern;
use tidings_types::name::TICK_TOPIC_PREFIX;

use crate::command::cell_text::tell_cells;
use crate::command::side_effects::side_effects_text;
use crate::command::{group_forget, group_seek, group_set, group_text};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List services, including bridges and the copies of broadcast services
    Ls,
    /// Show one service: its subscriptions, waiting keys and tenants, and event types
    Show {
        /// Name of the service
        #[arg(value_name = "SERVICE")]
        group: String,
    },
    /// Set a service's state and dead-letter limits; lowering a limit deletes nothing
    Set(group_set::Args),
    /// Stop delivery to a service until it is resumed; new events queue up
    Pause(PauseArgs),
    /// Resume delivery to a paused service, and close its circuit breakers
    Resume(PauseArgs),
    /// Move a service's position: skip earlier events, redeliver later ones
    Seek(group_seek::Args),
    /// Forget an event type that no running instance handles; its events are acknowledged unhandled
    Forget(group_forget::Args),
    /// Stop reading a topic or a pattern, for example after a rollback
    Unsubscribe {
        /// Name of the service
        #[arg(value_name = "SERVICE")]
        group: String,
        /// A topic, or a pattern such as 'orders.*', that no running instance handles
        #[arg(long)]
        topic: String,
        /// Only show how many events would never be delivered
        #[arg(long)]
        dry_run: bool,
    },
    /// Rename a stopped service; it keeps its positions, state, timers and open requests
    Rename {
        /// Current name of the service
        #[arg(value_name = "SERVICE")]
        group: String,
        /// Name that you will deploy it under next
        new_name: String,
    },
    /// Remove a stopped service, with its positions and dead letters
    Rm {
        /// Name of the service
        #[arg(value_name = "SERVICE")]
        group: String,
        /// Allow removing a stateful service, and delete the state and timers of all its keys
        #[arg(long)]
        delete_state: bool,
        /// Only show what would be removed
        #[arg(long)]
        dry_run: bool,
    },
    /// List retrying events; each one blocks later events of its key
    Retrying {
        /// Name of the service
        #[arg(value_name = "SERVICE")]
        group: String,
    },
    /// Retry events now, including those of paused keys; one extra attempt each
    Retry {
        /// Name of the service
        #[arg(value_name = "SERVICE")]
        group: String,
        /// The events, each as TOPIC@OFFSET
        #[arg(required_unless_present = "all")]
        events: Vec<EventRef>,
        /// Retry all of the service's events
        #[arg(long, conflicts_with = "events")]
        all: bool,
    },
    /// Dead-letter an event now, even if it is running or retrying. Later events with its key wait only for a running
    /// attempt to finish
    DeadLetter {
        /// Name of the service
        #[arg(value_name = "SERVICE")]
        group: String,
        /// The event, as TOPIC@OFFSET
        event: EventRef,
        /// Reason to record in the dead letter
        #[arg(long)]
        reason: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct PauseArgs {
    /// Name of the service
    #[arg(value_name = "SERVICE")]
    group: String,
    /// Apply only to the cell you are connected to, not to all cells
    #[arg(long)]
    this_cell: bool,
}

const HEADER: [&str; 8] =
    ["SERVICE", "STATE", "WORKERS", "RESTARTS", "LAG", "RETRYING", "DEAD-LETTERS", "TOPICS"];
const RETRYING_HEADER: [&str; 4] = ["EVENT", "ATTEMPTS", "NEXT-ATTEMPT", "MESSAGE"];
const SUBSCRIPTION_HEADER: [&str; 5] = ["TOPIC", "ACK-FLOOR", "END", "LAG", "RETRYING"];

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    let client = match &command {
        Command::Pause(args) | Command::Resume(args) if !args.this_cell => {
            context.client_of_any_cell()?
        }
        Command::Seek(args) if args.covers_all_cells() => context.client_of_any_cell()?,
        _ => context.client()?,
    };
    let output = &context.output;
    match command {
        Command::Ls => {
            let groups = client.call(ListServices::request()).await?;
            output.list(&groups, &HEADER, cells)?;
            match groups.iter().find(|group| group.dead_letters > 0) {
                Some(group) => output.next(&[&format!("tidings dead ls {}", group.name)]),
                None if groups.is_empty() => {
                    output.hint("no services yet: a service appears here when it first starts")
                }
                None => output.next(&["tidings service show NAME"]),
            }
        }
        Command::Show { group } => {
            let group = client.call(ShowService::request(&group)).await?;
            output.one(&group, show)?;
            if group.paused_events > 0 {
                output.next(&[
                    &format!("tidings service retrying {}", group.name),
                    &format!("tidings service retry {} --all", group.name),
                ]);
            } else if group.dead_letters > 0 {
                output.next(&[&format!("tidings dead ls {}", group.name)]);
            } else if group.lag > 0 {
                output.next(&[&format!("tidings service work {}", group.name)]);
            } else if group.keyed_state.is_some() {
                output.next(&[&format!("tidings state ls {}", group.name)]);
            } else {
                output.next(&["tidings status"]);
            }
        }
        Command::Pause(PauseArgs { group, this_cell }) => {
            let paused =
                client.call(PauseService::request(&group, &PauseRequest { this_cell })).await?;
            output.one(&paused, show)?;
            tell_cells(output, &paused.cells);
            output.next(&[&format!("tidings service resume {group}")]);
        }
        Command::Resume(PauseArgs { group, this_cell }) => {
            let resumed =
                client.call(ResumeService::request(&group, &PauseRequest { this_cell })).await?;
            output.one(&resumed, show)?;
            tell_cells(output, &resumed.cells);
            output.next(&[&format!("tidings service show {group}")]);
        }
        Command::Set(args) => group_set::run(&client, output, args).await?,
        Command::Forget(args) => group_forget::run(&client, output, args).await?,
        Command::Unsubscribe { group, topic, dry_run } => {
            unsubscribe(&client, output, &group, &topic, dry_run).await?
        }
        Command::Rename { group, new_name } => rename(&client, output, &group, new_name).await?,
        Command::Rm { group, delete_state, dry_run } => {
            remove(&client, output, &group, delete_state, dry_run).await?
        }
        Command::Seek(args) => group_seek::run(&client, output, args).await?,
        Command::DeadLetter { group, event, reason } => {
            dead_letter(&client, output, &group, &event, &reason).await?
        }
        Command::Retrying { group } => list_retrying(&client, output, &group).await?,
        Command::Retry { group, events, all } => {
            let done = client.call(Retry::request(&group, &RetryRequest { events, all })).await?;
            output.one(&done, |done| {
                format!("retrying {} of {group} now", count_noun(done.retried.into(), "event"))
            })?;
            output.next(&[&format!("tidings service retrying {group}")]);
        }
    }
    Ok(())
}

async fn rename(
    client: &NodeClient,
    output: &Output,
    old: &str,
    name: String,
) -> Result<(), CliError> {
    if name == old {
        let what = format!("the service is already called {name}");
        return Err(CliError::Usage { what, help: "pass the old name first, then the new one" });
    }
    let renamed = client.call(RenameService::request(old, &RenameRequest { name })).await?;
    let new = &renamed.name;
    output.one(&renamed, |_| format!("service {old} renamed to {new}"))?;
    output.hint(&format!("deploy it as {new}; requests to {old} still reach it"));
    output.hint(&format!(
        "if it has a database inbox, first run this in its database:\n  \
         update tidings.inbox set consumer_group = '{new}' || substr(consumer_group, {}),\n  \
         topic = case topic when '{TICK_TOPIC_PREFIX}.{old}' then '{TICK_TOPIC_PREFIX}.{new}' else topic end\n  \
         where split_part(consumer_group, '/', 1) = '{old}';",
        old.len() + 1
    ));
    output.next(&[&format!("tidings service show {new}")]);
    Ok(())
}

async fn remove(
    client: &NodeClient,
    output: &Output,
    group: &str,
    delete_state: bool,
    dry_run: bool,
) -> Result<(), CliError> {
    let group = client
        .call(RemoveService::request(group, &RemoveServiceQuery { delete_state, dry_run }))
        .await?;
    output.one(&group, |RemovedServiceInfo { service: group, also_discards }| {
        let lag = count_noun(group.lag, "unsettled event");
        let dead_letters = count_noun(group.dead_letters + group.redriven, "dead letter");
        let keys = group.keyed_state.as_ref().map(|state| count_noun(state.keys, "key"));
        let state = keys.map(|keys| format!("the state of {keys}, ")).unwrap_or_default();
        format!("service {} with {state}{lag} and {dead_letters} {}", group.name, removed(dry_run))
            + &side_effects_text(also_discards, dry_run)
    })?;
    output.hint("a service that starts again under this name receives all retained events again, and repeats its emitted events and requests");
    output.next(&["tidings service ls"]);
    Ok(())
}

async fn unsubscribe(
    client: &NodeClient,
    output: &Output,
    group: &str,
    topic: &str,
    dry_run: bool,
) -> Result<(), CliError> {
    let subscription =
        client.call(Unsubscribe::request(group, topic, &DryRunQuery { dry_run })).await?;
    output.one(&subscription, |RemovedSubscriptionInfo { subscription, also_discards }| {
        let lag = count_noun(subscription.lag, "unsettled event");
        format!("subscription of {group} to {topic} with {lag} {}", removed(dry_run))
            + &side_effects_text(also_discards, dry_run)
    })?;
    output.next(&[&format!("tidings service show {group}")]);
    Ok(())
}

async fn dead_letter(
    client: &NodeClient,
    output: &Output,
    group: &str,
    event: &EventRef,
    reason: &str,
) -> Result<(), CliError> {
    let EventRef { topic, partition, offset } = event.clone();
    let body = DeadLetterRequest { topic, partition, offset, reason: reason.to_owned() };
    let dead_letter = client.call(AddDeadLetter::request(group, &body)).await?;
    output.one(&dead_letter, |_| {
        format!("{event} is now a dead letter of {group}; later events with its key can proceed")
    })?;
    output.next(&[&format!("tidings dead show {group} {event}")]);
    Ok(())
}

async fn list_retrying(client: &NodeClient, output: &Output, group: &str) -> Result<(), CliError> {
    let RetryingList { events, more } = client.call(ListRetrying::request(group)).await?;
    output.list(&events, &RETRYING_HEADER, retrying)?;
    if more > 0 {
        output.hint(&format!("and {more} more that are not listed"));
    }
    match events.first() {
        None => output.hint("no events are being retried"),
        Some(event) => {
            let event_ref = EventRef::new(&event.topic, event.partition, event.offset);
            // Only the events themselves have their keys, and the work list reads them.
            let work = output.with_flags(&format!("tidings service work {group} --state failed"));
            output.hint(&format!("their keys and types:  {work}"));
            output.next(&[
                &format!("tidings service retry {group} {event_ref}"),
                &format!("tidings service retry {group} --all"),
                &format!("tidings service dead-letter {group} {event_ref} --reason skipped"),
            ]);
        }
    }
    Ok(())
}

fn show(group: &ServiceInfo) -> String {
    let mut text = table(&HEADER, [cells(group)].into_iter());
    if let Some(reason) = &group.reason {
        text.push_str(&format!("\n{}: {reason}", group.state));
    }
    if group.paused_events > 0 {
        let events = count_noun(group.paused_events, "event");
        text.push_str(&format!("\n{events} paused; retry them to unblock their keys"));
    }
    text.push_str(&format!(
        "\n\n{}",
        table(&SUBSCRIPTION_HEADER, group.subscriptions.iter().map(subscription))
    ));
    for SubscriptionInfo { topic, missing, silent_until, .. } in &group.subscriptions {
        if let Some(offset) = silent_until {
            text.push_str(&format!(
                "\n{topic}: replaying up to offset {offset}; events that were handled before emit nothing"
            ));
        }
        if *missing > 0 {
            let events = count_noun(*missing, "event");
            text.push_str(&format!(
                "\n{topic}: retention, compaction or erasure removed {events} before the service got there"
            ));
        }
    }
    [vec![text], group_text::details(group)].concat().join("\n\n")
}

fn cells(group: &ServiceInfo) -> Vec<String> {
    // A pattern stands for its topics, of which there can be a thousand.
    let patterns: Vec<TopicPattern> = group.patterns.iter().flat_map(|it| it.parse()).collect();
    let names = group.subscriptions.iter().map(|subscription| subscription.topic.as_str());
    let names = names.filter(|name| !patterns.iter().any(|it| it.includes(name)));
    let topics: Vec<_> = patterns.iter().map(TopicPattern::as_str).chain(names).collect();
    vec![
        group.name.clone(),
        if group.is_failing { "failing".to_owned() } else { group.state.to_string() },
        group.workers.to_string(),
        count(group.restarts),
        count(group.lag),
        count(group.retrying),
        count(group.dead_letters),
        topics.join(", "),
    ]
}

fn retrying(event: &RetryingEventInfo) -> Vec<String> {
    let event_ref = EventRef::new(&event.topic, event.partition, event.offset);
    let next = event.next_attempt_at.clone().unwrap_or_else(|| "paused".to_owned());
    let attempts = match event.uncounted_attempts {
        0 => event.failed_attempts.to_string(),
        n_uncounted => format!("{} ({n_uncounted} not counted)", event.failed_attempts),
    };
    vec![event_ref.to_string(), attempts, next, event.message.clone()]
}

fn subscription(subscription: &SubscriptionInfo) -> Vec<String> {
    let [floor, end] = [subscription.ack_floor, subscription.end]
        .map(|offset| offset.map_or_else(|| "at the broker".to_owned(), |it| it.to_string()));
    vec![
        subscription.topic.clone(),
        floor,
        end,
        count(subscription.lag),
        count(subscription.retrying),
    ]
}
