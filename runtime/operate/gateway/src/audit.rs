//! Records each change and each backup by an operator in the audit topic, at the node that gets the request.
//!
//! The first record is committed before the change is tried, so neither a crash nor a closed connection can hide a
//! change. Records cannot be erased, so they have no keys, payloads, state, secrets or free text.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::Request;
use axum::http::Method;
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use serde_json::Value;
use serde_json::value::RawValue;
use tidings_actors::error::CommandError;
use tidings_api::error_codes;
use tidings_api::routes::Route;
use tidings_api::{AuditRecord, time_text};
use tidings_cloudevents::percent;
use tidings_node::handle::NodeHandle;
use tidings_types::credential::Role;
use tidings_types::effect::Refused;
use tidings_types::event::ID_BYTES;
use tidings_types::name::CredentialName;
use tokio::time::timeout;
use tracing::warn;

use crate::api::Api;
use crate::caller::Caller;
use crate::event_request::json_problem;
use crate::identity::Identity;
use crate::limits::{BODY_BYTES_MAX, COMMAND_BYTES_MAX};
use crate::params::{demand_json, query};
use crate::problem::Problem;

/// The fields of queries and bodies that are recorded. A new field stays out until it is known to have no data.
const RECORDED: &str = "age all all_cells bytes cancel_expiry cell compact consume cron dead_letter_bytes delete_state \
    discard_unhandled dry_run emit_again events expires_in_ms force from_end from_start services keep_newest \
    keep_old_ms keep_state limit name nodes offset offsets overrun own owner partition partitions publish publish_rate \
    role since state_bytes successor this_cell to topic topics type until where zone";
/// The bytes of all arguments in one record.
const ARGUMENTS_BYTES_MAX: usize = 8 << 10;
/// The deepest nesting of a recorded argument. Parsers refuse deeply nested JSON, so readers would skip the record.
const ARGUMENT_DEPTH_MAX: usize = 8;
const TARGET_CHARS_MAX: usize = 600;
/// About the bytes that the event of a record takes besides its payload.
const RECORD_OVERHEAD_BYTES: usize = 128;
/// How long a request waits for a record that is no condition for its change.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The time for which the record of a backup lasts. A backup takes thousands of requests. One record stands for the
/// pages that its caller reads within this time.
const BACKUP_PAGES_RECORDED_FOR: Duration = Duration::from_secs(600);

type Arguments = BTreeMap<String, Value>;

/// When this node has last recorded a request for a backup, by the credential of the caller. Times are monotonic.
#[derive(Debug, Default)]
pub(crate) struct RecentBackups(Mutex<BTreeMap<Option<CredentialName>, Duration>>);

impl RecentBackups {
    /// Whether a request needs a record. The first request of a backup always does. A client can also ask for pages
    /// alone, or continue at another node.
    fn admit(&self, route: Route, caller: Option<CredentialName>, now: Duration) -> bool {
        let mut recorded = self.0.lock();
        recorded.retain(|_, at| now < *at + BACKUP_PAGES_RECORDED_FOR);
        let is_page =
            matches!(route, Route::ExportEvents | Route::ExportRows | Route::ExportEntries);
        if is_page && recorded.contains_key(&caller) {
            return false;
        }
        if is_page || route == Route::ExportState {
            recorded.insert(caller, now);
        }
        true
    }
}

/// Whether an admitted request is a change or a backup by an operator, and not the daily work of a service.
pub(crate) fn needs_record(
    node: &NodeHandle,
    backups: &RecentBackups,
    route: Route,
    request: &Request,
) -> bool {
    match route {
        _ if is_backup(route) => {
            let caller = Identity::of(request.extensions()).name;
            backups.admit(route, caller, node.now())
        }
        Route::Publish
        | Route::Lease
        | Route::Report
        | Route::OpenSteps
        | Route::RecordStep
        | Route::ReadActivation
        | Route::StopClient
        | Route::ReportOldReader
        | Route::AdvanceTime => false,
        Route::CreateTopic
        | Route::RegisterSchema
        | Route::CancelScheduled
        | Route::CancelEvents => {
            matches!(Identity::of(request.extensions()).role(), Role::Team | Role::Admin)
        }
        _ => !route.is_read(),
    }
}

/// Lets `answer` carry out a change, between its two records.
///
/// # Errors
/// If the request is unreadable, its credential has caused too many records, or its first record cannot be stored.
/// Nothing was done.
pub(crate) async fn recorded<F: Future<Output = Response>>(
    api: &Api,
    route: Route,
    request: Request,
    answer: impl FnOnce(Request) -> F,
) -> Result<Response, Problem> {
    let node = api.handle();
    let (head, body) = request.into_parts();
    let in_query: BTreeMap<String, String> = query(&head.uri)?;
    let in_query = in_query.into_iter().filter(|(name, _)| is_recorded(name));
    let mut arguments: Arguments = in_query.map(|(name, text)| (name, text.into())).collect();
    let caller = Caller::of(&head.extensions);
    let identity = Identity::of(&head.extensions);
    // Every body is read here, so that a client cannot delay its change beyond the last check of its credential.
    let bytes_max = if route == Route::EditDeadLetter { BODY_BYTES_MAX } else { COMMAND_BYTES_MAX };
    let body = api.read_body(&caller, body, bytes_max).await?;
    // DELETE handlers ignore the body, and would really delete.
    if route.method() == Method::DELETE
        && fields_of(&body.bytes).is_ok_and(|fields| fields.contains_key("dry_run"))
    {
        let detail = "a DELETE request takes no body; put `?dry_run=true` in the URL";
        return Err(Problem::new(error_codes::WRONG_SHAPE, detail));
    }
    // The handler refuses other content types.
    if has_settings_in_body(route) && demand_json(&head.headers).is_ok() {
        arguments.extend(caller.parse(node, body.bytes.len(), || fields_of(&body.bytes)).await?);
    }
    let mut request = Request::from_parts(head, body.bytes.clone().into());
    if is_dry_run(route, &arguments) {
        return Ok(answer(request).await);
    }
    let record = describe(node, route, &request, arguments);
    if let cell @ 1.. = node.cell_number() {
        let node = format!("{} of cell {cell}", record.node);
        request.extensions_mut().insert(AuditRecord { node, ..record.clone() });
    }
    // Administrators have no quota, so they can always revoke a credential.
    if let Some(credential) = caller.credential() {
        let n_bytes = 2 * (to_json(&record).len() + RECORD_OVERHEAD_BYTES);
        node.quotas().count_audit(credential, n_bytes as u32)?;
    }
    if is_backup(route) {
        try_to_store_backup(node, record.clone()).await;
    } else if matches!(route, Route::ContinueWithout | Route::DrainNode) {
        // These must also work while the cluster can store nothing.
        try_to_store(node, record.clone()).await;
    } else {
        match store(node, &record).await {
            // Somebody must be able to make room for the audit topic.
            Err(CommandError::Refused(Refused::TooManyTopics)) if route == Route::RemoveTopic => {}
            stored => stored.map_err(not_recorded)?,
        }
    }
    let response = if caller.is_still(&identity, node) {
        answer(request).await
    } else {
        let detail = "the credential was changed or revoked during this request";
        Problem::new(error_codes::FORBIDDEN, detail).into_response()
    };
    try_to_store(node, AuditRecord { status: Some(response.status().as_u16()), ..record }).await;
    Ok(response)
}

fn is_backup(route: Route) -> bool {
    route.method() == Method::GET && route.pattern().starts_with("/v1/backup/")
}

fn has_settings_in_body(route: Route) -> bool {
    ![Method::GET, Method::DELETE].contains(&route.method())
        && !matches!(route, Route::SetState | Route::EditDeadLetter | Route::RegisterSchema)
}

fn is_recorded(field: &str) -> bool {
    RECORDED.split(' ').any(|name| name == field)
}

/// Whether a request is a dry run. A `dry_run` counts only where the handler reads it. Otherwise it would hide a real
/// change.
fn is_dry_run(route: Route, arguments: &Arguments) -> bool {
    let Some(flag) = arguments.get("dry_run") else { return false };
    match route {
        // The body of `ChangeTopic` refuses this field.
        Route::ChangeTopic | Route::RemoveTopic | Route::RemoveService | Route::Unsubscribe => {
            flag == "true"
        }
        Route::Seek
        | Route::ForgetType
        | Route::ResetState
        | Route::RestartRun
        | Route::Redrive
        | Route::Discard
        | Route::Erase
        | Route::GiveUpEvents
        | Route::MovePartitions
        | Route::RetireCell
        | Route::RemoveNodes => *flag == true,
        _ => false,
    }
}

/// The recorded fields of a JSON object. A list is refused, because a handler would take it for fields without names.
fn fields_of(json: &[u8]) -> Result<Arguments, Problem> {
    let fields: BTreeMap<String, &RawValue> =
        serde_json::from_slice(json).map_err(|error| json_problem(&error))?;
    let parse = |(name, json): (String, &RawValue)| {
        let mut value: Value = json.get().parse().map_err(|error| json_problem(&error))?;
        if let ("where", conditions) = (name.as_str(), &mut value) {
            let known = conditions.as_object().into_iter().flatten();
            *conditions =
                known.filter(|(it, _)| is_recorded(it)).map(|(a, b)| (a, b.clone())).collect();
        }
        Ok((name, value))
    };
    let recorded =
        fields.into_iter().filter(|(name, json)| is_recorded(name) && json.get() != "null");
    recorded.map(parse).collect()
}

fn describe(
    node: &NodeHandle,
    route: Route,
    request: &Request,
    mut arguments: Arguments,
) -> AuditRecord {
    let identity = Identity::of(request.extensions());
    let now_ms = node.wall_ms();
    let segments = route.pattern().split('/').zip(request.uri().path().split('/'));
    // The id of an event often has its key in it.
    let names = segments.filter(|(own, _)| own.starts_with('{') && *own != "{id}").map(|it| it.1);
    let created = arguments.remove("name");
    let names = names.map(|name| percent::decode(name).unwrap_or_else(|| name.to_owned()));
    let names: Vec<_> =
        names.chain(created.as_ref().and_then(Value::as_str).map(str::to_owned)).collect();
    cut(&mut arguments);
    AuditRecord {
        request: node.publisher().new_id(now_ms, &mut [0; ID_BYTES]).to_owned(),
        time: time_text(now_ms),
        role: identity.role().into(),
        by: identity.name.map(String::from),
        node: node.id().to_string(),
        action: route.action(),
        target: names.join(" ").chars().take(TARGET_CHARS_MAX).collect(),
        arguments,
        status: None,
    }
}

/// Replaces the longest values, so that none of them can push a short one, such as a role, out of the record.
fn cut(arguments: &mut Arguments) {
    let mut values: Vec<_> = arguments.values_mut().map(|it| (it.to_string().len(), it)).collect();
    values.sort_by_key(|(n_bytes, _)| *n_bytes);
    let mut all_bytes = 0;
    for (n_bytes, value) in values {
        all_bytes += n_bytes;
        if all_bytes > ARGUMENTS_BYTES_MAX || depth(value) > ARGUMENT_DEPTH_MAX {
            *value = format!("({n_bytes} bytes)").into();
        }
    }
}

fn depth(value: &Value) -> usize {
    let items = value.as_array().into_iter().flatten();
    let fields = value.as_object().into_iter().flat_map(|it| it.values());
    1 + items.chain(fields).map(depth).max().unwrap_or(0)
}

fn to_json(record: &AuditRecord) -> String {
    serde_json::to_string(record).expect("a record is always JSON")
}

async fn store(node: &NodeHandle, record: &AuditRecord) -> Result<(), CommandError> {
    let json = to_json(record);
    let stored = node.append_audit(record.kind(), json.as_bytes()).await;
    stored.inspect_err(|error| warn!(%error, record = json, "the audit topic may lack this record"))
}

/// Tries to store a record, and waits for a limited time. The attempt goes on after the wait, and after the client has
/// gone.
async fn try_to_store(node: &NodeHandle, record: AuditRecord) {
    let owned = node.clone();
    let _ = timeout(WAIT_MAX, node.core().spawn(async move { store(&owned, &record).await })).await;
}

/// Tries to store the record of a backup. A backup is needed most when the cluster can store nothing. So it goes ahead,
/// and a missing record is an incident.
async fn try_to_store_backup(node: &NodeHandle, record: AuditRecord) {
    let owned = node.clone();
    let storing = node.core().spawn(async move {
        if let Err(error) = store(&owned, &record).await {
            owned.note_unaudited_backup(&format!(
                "{}: {}; the audit topic may lack its record: {error}",
                record.operator(),
                record.action
            ));
        }
    });
    let _ = timeout(WAIT_MAX, storing).await;
}

fn not_recorded(error: CommandError) -> Problem {
    match error {
        CommandError::Unknown => {
            let detail = "the cluster has not confirmed the audit record; nothing was done";
            Problem::new(error_codes::NOT_PROPOSED, detail)
        }
        error => error.into(),
    }
}
