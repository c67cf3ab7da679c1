//! Counts of the situations that occurred in runs.

use crate::counts::counts;

counts! {
    Stats:
    /// Number of runs.
    runs,
    /// Simulated time in microseconds.
    simulated_us,
    /// Events of the simulation.
    sim_events,
    /// Publish calls.
    publishes,
    /// Calls that were acknowledged.
    acked,
    /// Calls that were refused.
    refused,
    /// Calls with an unknown outcome.
    unknown,
    /// Events that were published again, and whose answer said so.
    duplicates,
    /// Events that were rejected, because they reused an ID for another key (I67).
    rejected_ids,
    /// Scheduled events that were published.
    scheduled,
    /// Handler attempts that were started.
    deliveries,
    /// Handler attempts that failed.
    failures,
    /// Attempts on slow keys.
    slow_attempts,
    /// Events for which a process was reserved after their second crash.
    isolations,
    /// Attempts on hanging keys.
    hanging_attempts,
    /// Attempts on keys that always fail.
    failing_attempts,
    /// Attempts that asked to wait.
    waiting_attempts,
    /// Attempts that failed in an outage.
    outage_attempts,
    /// Attempts that failed at a broken member.
    broken_attempts,
    /// Attempts at a broken member that certainly had to be probes (I34).
    probe_checks,
    /// Times that a failed event was checked after the end of all failures (I35).
    resume_checks,
    /// Attempts that shared a handler call with an earlier event.
    batched_attempts,
    /// Committed failures that used no attempt.
    uncounted,
    /// Events that a worker ignored.
    ignored,
    /// Events that reached a member which accepts their type, while another member did not accept it.
    routed_by_type,
    /// Groups that had to forget an event type.
    forgotten_types,
    /// Passed-over events that a late handler has got (I65, I66).
    caught_up_events,
    /// Passed-over events that became dead letters, because their keys had moved on (I65).
    moved_on_events,
    /// Reads from disk of events that the leader had read before.
    reloads,
    /// Attempts that started while a group had more unsettled events than it may track (I29).
    beyond_tracked_pool,
    /// Attempts that took the last place of a concurrency limit (I31).
    at_concurrency_limit,
    /// Attempts that started at nine tenths of a rate limit or more (I31).
    at_rate_limit,
    /// Times that an event which could start was checked against idle workers (I27).
    progress_checks,
    /// Times that a first attempt waited behind retries, or a retry behind first attempts (I32).
    turn_checks,
    /// Failures that certainly had to use an attempt (I30).
    must_count_checks,
    /// Failures at a circuit breaker that was certainly open (I30).
    open_breaker_checks,
    /// Events that used up their attempts and were checked against outages (I30).
    exhaustion_checks,
    /// Successes in a stateful group that were committed, and checked against their row (I21, I22).
    committed_successes,
    /// Key transactions with several events.
    shared_commits,
    /// Events that were emitted in a key transaction (I23).
    committed_emits,
    /// Successes that were repeated after an edit, or for another reason that only a stateful group has.
    rejected_successes,
    /// Edits of an operator that were confirmed.
    edits,
    /// Timers on which a worker acted (I25).
    timer_effects,
    /// Expiries among them.
    expiries,
    /// Timers that were cancelled after they had fired.
    skipped_timers,
    /// Writes to entries that were committed (I46).
    entry_writes,
    /// Reads of entries by committed handlers, which were compared with the model (I46).
    entry_reads,
    /// Pages of entries for which a handler asked a store.
    entry_pages,
    /// Such pages over which the writes of earlier events of the batch were laid.
    overlaid_pages,
    /// Reads of entries or answers that the first store could not serve, but a later one could.
    lagging_reads,
    /// Handler calls that ended because no store could serve a read.
    stale_reads,
    /// Asks that were committed (I47).
    committed_asks,
    /// Queued requests that a leader has appended.
    queued_requests,
    /// Requests that became dead letters.
    dead_requests,
    /// Requests whose keys were erased.
    erased_requests,
    /// Asks that ended without all their answers.
    timed_out_asks,
    /// Answers that were delivered after the end of their asks.
    late_answers,
    /// Requests with their outcomes that a handler has read, and that were compared with the model.
    checked_answers,
    /// Tickets that a handler has answered (I48).
    answered_tickets,
    /// Tickets that have reached their deadline.
    expired_tickets,
    /// Committed answers to tickets that were answered, expired or erased before.
    surplus_ticket_answers,
    /// Answers of a group that their ticket does not name.
    forbidden_ticket_answers,
    /// Successes to which the leader could object, and which then counted as failures.
    rejections,
    /// Steps that a handler has called (I49, I50).
    steps,
    /// Such calls that repeated an earlier call, whose record was not confirmed.
    repeated_steps,
    /// Steps that a handler has skipped, because an earlier attempt had recorded them.
    replayed_steps,
    /// Handler calls that ended because the leader refused their steps, or did not reply in time.
    abandoned_steps,
    /// Cancellations that met an event in flight (I52, I53).
    running_cancellations,
    /// Cancellations that met only waiting events, or repeated an earlier one.
    waiting_cancellations,
    /// Cancellations that came too late.
    late_cancellations,
    /// Events that stayed unsettled after their cancellation, because they had steps.
    cancelling_events,
    /// Running events that a reconnected client has claimed.
    claims,
    /// Claimed events that returned to their client (I64).
    granted_claims,
    /// Handler calls that were interrupted.
    interruptions,
    /// Handler calls that emitted to a topic which had used up its disk quota.
    emits_at_quota,
    /// Handler calls that had to wait, because their group had emitted too much to such topics.
    emits_without_capacity,
    /// Runs with emits at a quota, in which all groups worked off their backlogs before there was space again (I45).
    backlogs_at_quota,
    /// Dead letters at the end of runs.
    dead_letters,
    /// Service instances that were admitted.
    instances,
    /// Instances that got the id of an earlier instance.
    reused_ids,
    /// Running instances that a leader refused for good.
    refused_instances,
    /// Calls and handlers of instances that wrote to a topic which was not allowed.
    forbidden_writes,
    /// Runs at whose end all instances stopped.
    closings,
    /// Crashes that a replica counted for an event.
    counted_crashes,
    /// Killed processes.
    kills,
    /// Power failures of single nodes.
    powercuts,
    /// Suspended processes.
    suspensions,
    /// Network partitions.
    cuts,
    /// Injected disk errors.
    disk_errors,
    /// Flipped bits.
    flips,
    /// Archive files that were corrupted, cut or lost.
    corrupted_archive_files,
    /// Places at which disks have rotted.
    harms,
    /// Repairs before a start.
    start_repairs,
    /// Nodes that have healed after their disks have rotted.
    healed,
    /// Disks that were replaced by an old copy.
    rollbacks,
    /// Runs that ended without a leader, and with a true explanation of that.
    stalls,
    /// Starts that cut off the end of a log.
    tail_cuts,
    /// Other faults.
    other_faults,
    /// Runs in which a leader with a slow disk has handed over.
    slow_leaders,
    /// Runs in which a follower has had a slow disk.
    slow_followers,
    /// Runs in which all disks were equally slow.
    equally_slow_disks,
    /// Terms with a leader.
    leaderships,
    /// Checkpoints written.
    checkpoints,
    /// Purges applied by a replica.
    purges,
    /// Trims applied by a replica.
    trims,
    /// Events that the operator has erased (I43).
    erased_events,
    /// Wipes that a replica has finished (I44).
    wipes,
    /// Tasks that change the archive of a replica.
    archive_writes,
    /// Offsets that are gaps at the end of a run, on each replica.
    removed_events,
    /// Reads of retained events for a snapshot.
    event_fetches,
    /// Compressed records sections that a replica has accepted.
    compressed_sections,
    /// Sections of the log that members have received with their batches.
    sent_sections,
    /// Flushes of a store.
    flushes,
    /// Reads of rows for a snapshot.
    row_fetches,
    /// Times that the rows of a replica were compared with the rows of another replica or start.
    row_checks,
    /// Snapshots installed.
    installs,
    /// Reads of entries for lagging followers.
    fetches,
    /// Membership changes.
    changes,
    /// Replicas that reported corruption.
    corruptions,
    /// Lines of the checked histories.
    lines,
}
