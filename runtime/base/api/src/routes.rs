//! The route table: the method, the path, the permission and the types of every route of a node.
//!
//! To add a route, add a row. The compiler then asks for a handler with these types in the gateway's `routes.rs`,
//! and clients can send `Name::request(..)`. Run `cargo openapi`, and explain the route in `docs/reference/http.md`.

use bytes::Bytes;
use http::Method;
use serde_json::Value;

use crate::endpoint::{Endpoint, HasBody, Permission, routes};
#[allow(clippy::wildcard_imports, reason = "the table names most types of these modules")]
use crate::{
    activations::*, asks::*, backup::*, bridges::*, cancellations::*, cell_list::*, cells::*,
    chain::*, cluster::*, credentials::*, dead_letters::*, entries::*, erasures::*, events::*,
    fields::*, history::*, instances::*, leases::*, problem::*, publish::*, request::*, runs::*,
    schedules::*, schemas::*, services::*, state::*, steps::*, supervisors::*, test_mode::*,
    topics::*, work::*,
};

// The gateway searches the table from the top, so the routes of publishers and consumers come first.
routes! {
    "events" {
        /// Publish an event. The route also accepts one event per line as `application/x-ndjson`, and CloudEvents 1.0
        /// as `application/cloudevents+json` or `application/cloudevents-batch+json`. A request with a `ce-specversion`
        /// header is a binary-mode CloudEvent, with any content type. With `reply_from`, the route returns 200 with
        /// that service's reply, or 202 if the event is stored but not answered yet. The `location` header then gives
        /// the URL to wait on. When you retry after an unknown outcome, send the `tidings-retry-age-ms` header.
        Publish(topic) = POST "/v1/topics/{topic}/events" for Publisher,
            query PublishQuery, body EventBody<'_> => 200 | 201 | 202, json PublishedInfo;
        /// Wait for the reply to a request that you published earlier, without publishing it again. Returns 202 if
        /// there is no reply yet.
        WaitForReply(topic, offset) = GET "/v1/topics/{topic}/events/{offset}/reply" for Publisher,
            query ReplyQuery => 200 | 202, json PublishedInfo;
        /// Read a page of events, or search backward from the newest event. Set the `accept` header to
        /// `application/x-ndjson` or `application/cloudevents-batch+json` for those formats.
        ReadEvents(topic) = GET "/v1/topics/{topic}/events" for TopicReader, query PageQuery => 200, json EventPage;
        /// Show how each service handled the event at an offset.
        ShowEventAt(topic, offset) = GET "/v1/topics/{topic}/events/{offset}" for Viewer,
            query HistoryQuery => 200, json DeliveryHistoryInfo;
        /// Show each service's result for several events at once.
        ListResults(topic) = GET "/v1/topics/{topic}/results" for Viewer,
            query ResultsQuery => 200, json Vec<EventResultsInfo>;
        /// Find an event, and show how each service handled it.
        ShowEvent(id) = GET "/v1/events/{id}" for Viewer, query IdQuery => 200, json DeliveryHistoryInfo;
        /// Trace an event or a key through all services. Pass `id` (optionally with `topic`), or `key`, or `topic` and
        /// `offset`.
        ShowChain() = GET "/v1/chain" for Viewer, query ChainQuery => 200, json ChainInfo;
        /// Export the state for a backup. Only this version of `tidings backup` reads the format.
        ExportState() = GET "/v1/backup/state" for Admin, query ExportStateQuery => 200, raw BINARY;
        /// Export events for a backup. Only this version of `tidings backup` reads the format.
        ExportEvents() = GET "/v1/backup/events" for Admin, query ExportEventsQuery => 200, raw BINARY;
        /// Export a page of the store for a backup. Only this version of `tidings backup` reads the format.
        ExportRows() = GET "/v1/backup/rows" for Admin, query ExportRowsQuery => 200, raw BINARY;
        /// Export log entries for a backup. Only this version of `tidings backup` reads the format.
        ExportEntries() = GET "/v1/backup/entries" for Admin, query ExportEntriesQuery => 200, raw BINARY;
        /// Export the erasures and revocations to apply when restoring an older backup. A restore reads the response
        /// from a file whose name ends in `.export`.
        ExportRetractions() = GET "/v1/backup/retractions" for Admin => 200, raw BINARY;
        /// Report a completed backup, which sets this node's `tidings_backup_timestamp_seconds` metric.
        RecordBackup() = POST "/v1/backup/completions" for Admin, body Empty => 200, json EmptyResult;
        /// List the next scheduled events.
        ListScheduled() = GET "/v1/scheduled" for Viewer, query ScheduledQuery => 200, json ScheduledList;
        /// Cancel a scheduled event. An ID that matches several topics or sources is rejected. A credential only finds
        /// events that it scheduled itself, unless it has the `team` role and names a topic that it owns.
        CancelScheduled(id) = DELETE "/v1/scheduled/{id}" for Credential, query CancelQuery => 200, json CancelInfo;
    }
    "consumers" {
        /// Wait for a service's events, creating the service if it does not exist.
        Lease(service) = POST "/v1/services/{service}/lease" for Consumer, body LeaseRequest => 200, json LeaseInfo;
        /// Report outcomes, and extend the leases of running events. Returns 410 if all tokens are stale.
        Report(service) = POST "/v1/services/{service}/report" for Consumer, body ReportRequest => 200, json ReportResultInfo;
        /// Read a leased event's recorded steps before running its first step, and extend the lease. Later events in
        /// the same run count as released.
        OpenSteps(service) = POST "/v1/services/{service}/steps/open" for Consumer,
            body OpenStepsRequest => 200, json OpenStepsInfo;
        /// Commit a step result for a leased event, and extend the lease.
        RecordStep(service) = POST "/v1/services/{service}/steps" for Consumer,
            body RecordStepRequest => 200, json RecordedStepInfo;
        /// Read more of the records or signals in a leased event's activation.
        ReadActivation(service) = POST "/v1/services/{service}/activation" for Consumer,
            body ActivationPageRequest => 200, json ActivationPage;
        /// Read a page of the answers behind a `tidings.answers.TYPE` event. Returns 404 if the ask is still open or no
        /// longer exists.
        ReadAnswers(service, ask) = GET "/v1/services/{service}/asks/{ask}/answers" for KeyReader,
            query AnswerPageQuery => 200, json AnswerPage;
        /// Show when one of the service's events was stored. For a keyed copy, it is the time of the original.
        ShowStoredTime(service) = GET "/v1/services/{service}/stored-time" for Member,
            query SettledQuery => 200, json StoredTimeInfo;
        /// Report that a client is draining or has stopped.
        StopClient(client) = POST "/v1/clients/{client}" for Credential, body StopClientRequest => 200, json EmptyResult;
    }
    "socket" {
        /// Open a WebSocket with the `tidings.v1` subprotocol, which carries concurrent requests and pushed events.
        /// docs/reference/http.md describes its messages. Any request other than this upgrade returns 426.
        OpenSocket() = GET "/v1/socket" for Credential => 101;
    }
    "topics" {
        /// List the topics.
        ListTopics() = GET "/v1/topics" for Viewer => 200, json Vec<TopicInfo>;
        /// Create a topic. Returns 200 if it already exists. A credential must be allowed to publish to the topic, and
        /// cannot see who else uses it.
        CreateTopic() = POST "/v1/topics" for Credential, body NewTopic => 200 | 201, json TopicInfo;
        /// Show a topic.
        ShowTopic(topic) = GET "/v1/topics/{topic}" for Viewer => 200, json TopicInfo;
        /// Change a topic's retention. Omitted settings are left unchanged.
        ChangeTopic(topic) = PUT "/v1/topics/{topic}" for TopicOwner,
            query DryRunQuery, body TopicSettings => 200, json TopicChangeInfo;
        /// Remove a topic and its events.
        RemoveTopic(topic) = DELETE "/v1/topics/{topic}" for TopicOwner, query DryRunQuery => 200, json RemovedTopicInfo;
        /// Give up on corrupted events that no node has a good copy of. They become gaps for all services.
        GiveUpEvents(topic) = POST "/v1/topics/{topic}/give-up" for Admin, body LostEvents => 200, json GivenUpEvents;
    }
    "services" {
        /// List the services.
        ListServices() = GET "/v1/services" for Viewer => 200, json Vec<ServiceInfo>;
        /// Show a service with its backlog.
        ShowService(service) = GET "/v1/services/{service}" for Member => 200, json ServiceInfo;
        /// Wait up to 3 s for the service to settle an event. Returns 409 if the event is still unsettled.
        WaitUntilSettled(service) = GET "/v1/services/{service}/settled" for Member, query SettledQuery => 200, json EmptyResult;
        /// Change a service's limits. Omitted limits are left unchanged, and lowering a limit deletes nothing.
        ChangeService(service) = PUT "/v1/services/{service}" for ServiceOwner, body ServiceLimits => 200, json ServiceInfo;
        /// Remove a service, including its positions and dead letters.
        RemoveService(service) = DELETE "/v1/services/{service}" for ServiceOwner, query RemoveServiceQuery => 200, json RemovedServiceInfo;
        /// Rename a stopped service. It keeps its positions, state, timers, dead letters and open requests.
        RenameService(service) = POST "/v1/services/{service}/rename" for Admin, body RenameRequest => 200, json ServiceInfo;
        /// Stop delivery to a service, in all cells.
        PauseService(service) = POST "/v1/services/{service}/pause" for ServiceOwner, body PauseRequest => 200, json ServiceInfo;
        /// Resume delivery to a service, in all cells.
        ResumeService(service) = POST "/v1/services/{service}/resume" for ServiceOwner, body PauseRequest => 200, json ServiceInfo;
        /// Move a service's position on a topic.
        Seek(service) = POST "/v1/services/{service}/seek" for ServiceOwner, body SeekRequest => 200, json SeekInfo;
        /// Unsubscribe a service from a topic, or a pattern such as `orders.*`, that none of its nodes or instances
        /// handles.
        Unsubscribe(service, topic) = DELETE "/v1/services/{service}/topics/{topic}" for ServiceOwner,
            query DryRunQuery => 200, json RemovedSubscriptionInfo;
        /// Make a service forget an event type.
        ForgetType(service) = POST "/v1/services/{service}/forget" for ServiceOwner, body ForgetRequest => 200, json ForgetInfo;
        /// List running, waiting, failed and completed events.
        ListWork(service) = GET "/v1/services/{service}/work" for Viewer, query WorkQuery => 200, json WorkList;
        /// List the events that are being retried.
        ListRetrying(service) = GET "/v1/services/{service}/retrying" for Viewer => 200, json RetryingList;
        /// Cancel an event, or a key's unsettled events. The service's operators can cancel any event. Other
        /// credentials can only cancel events with cancellable handlers, in topics that they publish to or consume in
        /// this service.
        CancelEvents(service) = POST "/v1/services/{service}/cancellations" for Credential,
            body CancellationRequest => 200, json CancelledInfo;
        /// Retry events now.
        Retry(service) = POST "/v1/services/{service}/retry" for ServiceOwner, body RetryRequest => 200, json RetryInfo;
    }
    "state" {
        /// Show a key's state and timers.
        ShowState(service) = GET "/v1/services/{service}/state" for KeyReader, query ReadStateQuery => 200, json KeyStateInfo;
        /// Replace a key's state, keeping its timers.
        SetState(service) = PUT "/v1/services/{service}/state" for ServiceOwner,
            query KeyQuery, body NewState => 200, json StateEditInfo;
        /// Remove a key's state and timers.
        RemoveState(service) = DELETE "/v1/services/{service}/state" for ServiceOwner, query KeyQuery => 200, json StateEditInfo;
        /// Read entries from one of a key's maps. The request is read-only, and is a POST only because the entry names
        /// need a body.
        ReadEntries(service) = POST "/v1/services/{service}/state/entries" for KeyReader,
            body EntriesRequest => 200, json EntryPage;
        /// Read a page of the changes in a key's history.
        ReadChanges(service) = GET "/v1/services/{service}/state/history" for KeyReader,
            query ChangesQuery => 200, json ChangePage;
        /// Rebuild the state that was committed together with a change. Returns 404 if the history does not have it.
        ShowPastState(service, number) = GET "/v1/services/{service}/state/history/{number}" for KeyReader,
            query KeyQuery => 200, json PastStateInfo;
        /// Watch a key as server-sent events. Each event's name is the `kind` of an update, its ID is the `position`,
        /// and its data is the update as JSON.
        WatchKey(service) = GET "/v1/services/{service}/state/watch" for KeyReader,
            query WatchQuery => 200, raw "text/event-stream";
        /// Wait up to 5 s for a watched key's next updates. Unlike a stream, many of these requests can share a socket.
        WaitForUpdates(service) = GET "/v1/services/{service}/state/updates" for KeyReader,
            query WatchQuery => 200, json UpdatePage;
        /// Report that the caller has read a state that is too new for it. The status shows this for a minute.
        ReportOldReader(service) = POST "/v1/services/{service}/state/old-readers" for KeyReader,
            body OldReaderRequest => 200, json EmptyResult;
        /// List keys with their states.
        ListStates(service) = GET "/v1/services/{service}/state/keys" for KeyReader,
            query KeyPageQuery => 200, json KeyStatePage;
        /// List the timers that have not fired.
        ListTimers(service) = GET "/v1/services/{service}/state/timers" for ServiceReader,
            query KeyPageQuery => 200, json TimerPage;
        /// Delete all of a service's state and dead letters, and redeliver all retained events.
        ResetState(service) = POST "/v1/services/{service}/state/reset" for ServiceOwner,
            body ResetRequest => 200, json ResetInfo;
    }
    "workflows" {
        /// List a service's workflow runs, with what each one waits for.
        ListRuns(service) = GET "/v1/services/{service}/runs" for Viewer, query RunPageQuery => 200, json RunPage;
        /// Show a run with its timeline and its buffered signals.
        ShowRun(service) = GET "/v1/services/{service}/run" for Viewer, query RunSelector => 200, json RunDetail;
        /// Get a run's status and result, and optionally wait for it to finish. A credential must have started the
        /// run, or be allowed to read the service's state.
        WaitForRun(service) = GET "/v1/services/{service}/run/result" for Credential,
            query RunResultQuery => 200, json RunResultInfo;
        /// Continue a paused or retrying run now.
        ResumeRun(service) = POST "/v1/services/{service}/run/resume" for ServiceOwner,
            body RunSelector => 200, json ResumedRunInfo;
        /// Start a new run that replays a finished run's first operations, and runs the rest again.
        RestartRun(service) = POST "/v1/services/{service}/run/restart" for ServiceOwner,
            body RestartRunRequest => 200, json RestartedRunInfo;
    }
    "dead letters" {
        /// Dead-letter an event immediately.
        AddDeadLetter(service) = POST "/v1/services/{service}/dead-letter" for ServiceOwner,
            body DeadLetterRequest => 200, json DeadLetterInfo;
        /// List the dead letters of all services.
        ListDeadLetters() = GET "/v1/dead" for Viewer, query DeadLetterQuery => 200, json DeadLetterList;
        /// List a service's dead letters.
        ListServiceDeadLetters(service) = GET "/v1/services/{service}/dead" for Viewer,
            query DeadLetterQuery => 200, json DeadLetterList;
        /// Show a dead letter.
        ShowDeadLetter(service, topic, offset) = GET "/v1/services/{service}/dead/{topic}/{offset}" for Viewer
            => 200, json DeadLetterInfo;
        /// Replace the payload for the next redrive.
        EditDeadLetter(service, topic, offset) = PUT "/v1/services/{service}/dead/{topic}/{offset}" for ServiceOwner,
            body NewPayload => 200, json DeadLetterInfo;
        /// Redeliver dead letters.
        Redrive(service) = POST "/v1/services/{service}/dead/redrive" for ServiceOwner,
            body SelectionRequest => 200, json RedriveInfo;
        /// Delete dead letters.
        Discard(service) = POST "/v1/services/{service}/dead/discard" for ServiceOwner,
            body SelectionRequest => 200, json DiscardInfo;
    }
    "erasures" {
        /// Erase the events, dead letters, scheduled events, replies and state of the given keys. While the route
        /// returns 202, repeat the request with the response's `cursor`. Erasure is idempotent.
        Erase() = POST "/v1/erasures" for Admin, body EraseRequest => 200 | 202, json EraseInfo;
        /// List the erasures that are not yet wiped from every node's disk.
        ListErasures() = GET "/v1/erasures" for Viewer, query ErasureQuery => 200, json ErasureList;
    }
    "supervisors" {
        /// Show the cluster's supervision tree: each service's supervisor on each node and instance.
        ListSupervisors() = GET "/v1/supervisors" for Viewer => 200, json Vec<SupervisorInfo>;
        /// Show one service's supervisors on all nodes and instances.
        ShowSupervisors(service) = GET "/v1/supervisors/{service}" for Viewer => 200, json Vec<SupervisorInfo>;
        /// Restart a service on all nodes and instances, and end the leases of its HTTP clients.
        RestartService(service) = POST "/v1/services/{service}/restart" for ServiceOwner, body Empty => 200, json RestartInfo;
        /// List the service instances.
        ListInstances() = GET "/v1/instances" for Viewer => 200, json Vec<InstanceInfo>;
        /// List the bridges to other brokers.
        ListBridges() = GET "/v1/bridges" for Viewer => 200, json Vec<BridgeInfo>;
        /// Retry the next messages that an inbound bridge has rejected, with its current settings.
        RetryRejected(service) = POST "/v1/services/{service}/rejected/retry" for ServiceOwner,
            body RetryRejectedRequest => 200, json RetryRejectedInfo;
    }
    "schedules" {
        /// List the cron schedules.
        ListSchedules() = GET "/v1/schedules" for Viewer => 200, json Vec<ScheduleInfo>;
        /// Show a cron schedule with its next due times.
        ShowSchedule(name) = GET "/v1/schedules/{name}" for Viewer => 200, json ScheduleInfo;
        /// Create or update a cron schedule. The request is idempotent.
        SetSchedule(name) = PUT "/v1/schedules/{name}" for Admin, body NewSchedule => 200, json ScheduleInfo;
        /// Remove a cron schedule that no running service declares.
        RemoveSchedule(name) = DELETE "/v1/schedules/{name}" for Admin => 200, json ScheduleInfo;
        /// Publish an extra tick now.
        RunSchedule(name) = POST "/v1/schedules/{name}/run" for Admin, body Empty => 200, json ScheduleInfo;
    }
    "credentials" {
        /// Show the caller's name, role and permissions.
        ShowCaller() = GET "/v1/whoami" for Credential => 200, json CallerInfo;
        /// List the credentials, without secrets.
        ListCredentials() = GET "/v1/credentials" for Admin => 200, json Vec<CredentialInfo>;
        /// Create a credential.
        CreateCredential() = POST "/v1/credentials" for Admin, body NewCredential => 201, json IssuedCredential;
        /// Show a credential.
        ShowCredential(name) = GET "/v1/credentials/{name}" for Admin => 200, json CredentialInfo;
        /// Revoke a credential.
        RevokeCredential(name) = DELETE "/v1/credentials/{name}" for Admin => 200, json CredentialInfo;
        /// Replace a credential's permissions.
        SetPermissions(name) = PUT "/v1/credentials/{name}/permissions" for Admin,
            body NewPermissions => 200, json CredentialInfo;
        /// Set or remove a credential's expiry, keeping its secret.
        SetExpiry(name) = PUT "/v1/credentials/{name}/expiry" for Admin, body NewExpiry => 200, json CredentialInfo;
        /// Generate a new secret. If the credential expires, its lifetime starts over.
        RotateCredential(name) = POST "/v1/credentials/{name}/rotate" for Admin,
            body RotateRequest => 200, json IssuedCredential;
    }
    "schemas" {
        /// List the event types of all topics, with their schemas.
        ListSchemas() = GET "/v1/schemas" for Viewer => 200, json Vec<TopicTypesInfo>;
        /// Show a topic's event types and their schemas.
        ShowSchemas(topic) = GET "/v1/topics/{topic}/schemas" for Viewer => 200, json TopicTypesInfo;
        /// Register a JSON Schema as the caller's or a service's latest version. A credential must be allowed to
        /// publish to the topic, or to read it in that service.
        RegisterSchema(topic, r#type) = PUT "/v1/topics/{topic}/schemas/{type}" for Credential,
            query RegisterQuery, body JsonSchema => 200, json RegistrationInfo;
        /// Remove an event type's schemas, in all cells.
        RemoveSchemas(topic, r#type) = DELETE "/v1/topics/{topic}/schemas/{type}" for TopicOwner,
            query RemoveSchemasQuery => 200, json RemovedSchemasInfo;
        /// Get the AsyncAPI 3 document that describes the topics, types and services.
        DescribeEvents() = GET "/v1/asyncapi" for Viewer => 200, json Value;
    }
    "cluster" {
        /// Show the status of this node and the cluster.
        ShowStatus() = GET "/v1/status" for Viewer => 200, json StatusInfo;
        /// Stream an overview once a second, as server-sent events. A `tick` event contains a full `Overview`. In the
        /// lists of a `changes` event, `[start, end]` repeats rows from the previous overview, and `[index, fields]`
        /// updates one of its rows.
        Watch() = GET "/v1/live" for Viewer => 200, raw "text/event-stream";
        /// List the nodes.
        ListNodes() = GET "/v1/nodes" for Viewer => 200, json Vec<NodeInfo>;
        /// Drain a node, so that it finishes its events and hands over its work.
        DrainNode(node) = POST "/v1/nodes/{node}/drain" for Admin, body Empty => 202, json NodeChangeInfo;
        /// Remove nodes permanently.
        RemoveNodes() = POST "/v1/nodes/remove" for Admin, body NodeRemoval => 200, json NodeChangeInfo;
        /// Stop waiting for lost nodes.
        ContinueWithout() = POST "/v1/nodes/continue-without" for Admin, body LostNodes => 200, json NodeChangeInfo;
        /// Show rates for the last hour.
        ShowHistory() = GET "/v1/history" for Viewer => 200, json HistoryInfo;
        /// List recent incidents.
        ListIncidents() = GET "/v1/incidents" for Viewer => 200, json Vec<IncidentInfo>;
        /// Explain an error code.
        ExplainCode(code) = GET "/v1/problems/{code}" for Credential => 200, json ErrorCodeInfo;
        /// Get this API's OpenAPI document.
        DescribeApi() = GET "/v1/openapi.json" for Credential => 200, json Value;
    }
    "cells" {
        /// List all cells with their partitions, backlogs and problems. Returns 404 if the cluster is not a cell.
        ListCells() = GET "/v1/cells" for Viewer => 200, json CellList;
        /// Move partitions to a cell. While the route returns 202, repeat the request to see progress and start the
        /// next cell's move. The request is safe to repeat.
        MovePartitions() = POST "/v1/cells/moves" for Admin, body MoveRequest => 200 | 202, json MovesInfo;
        /// Abort the moves in all cells, and list them. A move cannot be aborted once its handover has begun. If the
        /// sending cell does not respond, the receiving cell ends the move.
        AbortMoves() = POST "/v1/cells/moves/abort" for Admin, body Empty => 200, json Vec<MoveInfo>;
        /// Retire a cell that owns no partitions and has nothing left, so that other cells stop waiting for it. The
        /// request is safe to repeat.
        RetireCell() = POST "/v1/cells/retire" for Admin, body RetireRequest => 200, json RetirementInfo;
    }
    "tests" {
        /// Advance the clock, and wait until the events that become due are settled. Only available on a node started
        /// with `tidings serve --test`.
        AdvanceTime() = POST "/v1/test/advance" for Admin, body AdvanceRequest => 200, json AdvanceInfo;
    }
    // Orchestrators and load balancers send their probes without a token.
    "monitoring" {
        /// Fail if the process needs a restart to recover.
        Livez() = GET "/livez" for Public => 200, raw "text/plain";
        /// Succeed once the node has read its log.
        Startupz() = GET "/startupz" for Public => 200, raw "text/plain";
        /// Report whether the process accepts work.
        Readyz() = GET "/readyz" for Public, query ReadyQuery => 200, raw "text/plain";
        /// Get the process's metrics.
        Metrics() = GET "/metrics" for Metrics => 200, raw "application/openmetrics-text";
    }
    // These files contain no data, and a browser cannot send a token with its first request.
    "dashboard" {
        /// Redirect to the dashboard.
        ToDashboard() = GET "/ui" for Public => 307, raw "text/plain";
        /// Get the dashboard page.
        Dashboard() = GET "/ui/" for Public => 200, raw "text/html";
        /// Get a dashboard asset.
        DashboardFile(file) = GET "/ui/{file}" for Public => 200, raw "*/*";
    }
}

impl Route {
    /// Whether it lies below `/v1`. Only these routes are in OpenAPI, and refuse unknown query parameters.
    pub fn is_versioned(self) -> bool {
        self.pattern().starts_with("/v1/")
    }

    /// Whether it changes nothing, so that it can be repeated at any node.
    pub fn is_read(self) -> bool {
        self.method() == Method::GET || self == Self::ReadEntries
    }
}

impl Publish {
    /// A request with events that are encoded already: one event as [`JSON`], or a batch as [`NDJSON`].
    pub fn encoded(
        topic: &str,
        content_type: &'static str,
        events: Bytes,
    ) -> Request<PublishedInfo> {
        Request::new(Route::Publish.method(), Self::path(topic)).with_body(content_type, events)
    }
}

impl Route {
    /// Its `action` in audit records: `pause service` for `PauseService`.
    pub fn action(self) -> String {
        let spaced =
            |it: char| it.is_uppercase().then_some(' ').into_iter().chain(it.to_lowercase());
        format!("{self:?}").chars().flat_map(spaced).skip(1).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_post_is_a_read_only_if_its_route_says_so() {
        assert!(ReadEntries::request("mail", &EntriesRequest::default()).is_read());
        assert!(!PauseService::request("mail", &PauseRequest::default()).is_read());
    }
}
