//! Counts of the faults and the paths that runs of cells have reached.

use crate::counts::counts;

counts! {
    CellStats:
    simulated_s,
    /// Entries of all logs.
    entries,
    /// Events that clients have published, and that a log has stored.
    published,
    /// Events that a client has published again after an unknown result.
    republished,
    large_events,
    /// Events that the bank has handled without the broker.
    direct_events,
    /// Events that the bank has handled after their way through the broker.
    received_events,
    timers,
    /// Answers that callers have got.
    answers,
    /// Answers that asks have got.
    ask_answers,
    tickets,
    /// Tickets that were answered although their cell was restored from a backup that lacks them.
    restored_tickets,
    /// Requests that have lost their answers, because a restore has crossed a move of their keys.
    lost_answers,
    /// Calls that have got their reply.
    calls,
    /// Attempts that have found the step of an earlier attempt.
    replayed_steps,
    dead_letters,
    redrives,
    erasures,
    /// Outcomes of handlers that came after a move or an erasure had settled their events.
    overtaken_outcomes,
    /// Commands of links that took a second or more.
    late_commands,
    lost_commands,
    /// Commands that were applied, although their links got no result.
    lost_results,
    /// Commands of links that the log has refused.
    refused_commands,
    failed_reads,
    leader_changes,
    /// Links that went on beside that of the next leader.
    old_links,
    checkpoints,
    cell_outages,
    /// Plain clusters with data that became a cell.
    conversions,
    /// Cells that began without partitions.
    new_cells,
    /// Messages that the broker has stored.
    messages,
    broker_outages,
    /// Times in which one channel took no messages.
    stalled_channels,
    /// Appends that were stored, although they have failed.
    unconfirmed_appends,
    doubled_appends,
    /// Confirmed messages that the broker has lost.
    lost_messages,
    /// Losses that no cell has seen as an incident.
    silent_losses,
    /// How often a sender has gone back.
    resends,
    restores,
    /// Restores of a cell that was still recovering, or of a backup from such a time.
    restores_in_recovery,
    /// Restores of a cell that has taken part in a move since its backup.
    restores_across_moves,
    /// Acknowledged events that the broker did not have when their cell was lost.
    unsent_at_restores,
    /// Events that a restored cell has emitted again, and has not sent again.
    left_out,
    /// Events that a lost cell has sent, and that the restored cell has not emitted again.
    not_emitted_again,
    /// Partitions that have got a new owner.
    moved_partitions,
    /// Partitions that have returned to an earlier owner.
    returned_partitions,
    aborted_moves,
    refused_moves,
}
