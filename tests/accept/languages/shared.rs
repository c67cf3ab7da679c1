//! Runs the cases that can share their node and their processes.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use super::deployment::{Deployment, Language};
use super::{
    asks, blame, cancellations, exports, handlers, hosts, maps, operations, priorities, requests,
    scheduled, state, steps, tickets, values, workflows,
};

type Case = (&'static str, fn(&Deployment));

macro_rules! cases {
    ($($case:path,)*) => { &[$((stringify!($case), $case)),*] };
}

/// These cases share a node and a process, whose start takes longer than most of them.
const ONE_PROCESS: &[Case] = cases![
    handlers::an_undecodable_event_names_its_field,
    handlers::a_group_can_start_from_the_latest_event,
    handlers::the_events_of_a_key_are_handled_in_order,
    handlers::a_slow_event_holds_up_no_other_key,
    handlers::the_last_attempt_makes_a_dead_letter,
    handlers::fatal_and_skip_end_an_event_at_once,
    handlers::retry_in_uses_no_attempt,
    handlers::a_timeout_cancels_the_handler,
    handlers::only_the_successful_attempt_emits,
    handlers::a_refused_emit_fails_the_whole_attempt,
    handlers::emitted_events_continue_the_trace,
    handlers::a_pattern_includes_later_topics,
    scheduled::a_program_cancels_only_its_own_scheduled_event,
    hosts::a_context_variable_stays_in_its_call,
    hosts::the_service_and_its_client_follow_a_rotated_secret,
    values::a_renamed_field_makes_its_key_wait,
    values::a_field_of_a_later_release_survives_a_rollback,
    values::an_unknown_field_is_kept_and_reported,
    values::an_unstorable_result_pauses_the_key_of_a_ledger,
    values::a_reply_is_encoded_only_if_a_caller_has_asked,
    values::a_fan_out_above_the_limit_is_a_dead_letter_at_once,
    values::only_handlers_that_ask_for_tombstones_get_them,
    values::a_copy_keeps_the_bytes_of_its_payload_and_of_its_key,
    requests::a_handler_cannot_ask,
    state::only_successes_change_the_state,
    state::timers_fire_unless_they_are_cancelled,
    state::a_deadline_is_exact_and_may_have_passed,
    state::a_timer_passes_on_the_encoding_of_its_key,
    state::state_can_be_deleted_or_expire,
    state::a_repeated_request_gets_the_same_reply,
    state::a_request_that_times_out_is_still_handled,
];

/// These cases share a node and the processes `blue` and `green`.
const TWO_PROCESSES: &[Case] = cases![
    blame::a_handler_that_succeeds_after_its_timeout_runs_once,
    operations::the_status_names_each_process,
    operations::a_broadcast_reaches_each_process,
    operations::limits_of_concurrency_hold_across_processes,
    operations::a_rate_limit_holds_across_processes,
    state::processes_share_a_schedule_and_its_tick,
    state::a_caller_tells_replies_timeouts_and_dead_letters_apart,
];

/// These cases share a node and the processes `asker` and `asked`.
const ASKER_AND_ASKED: &[Case] = cases![
    tickets::another_service_answers_a_ticket_once,
    tickets::the_ticket_of_a_plain_event_is_void,
    tickets::an_expired_ticket_gets_no_reply,
    tickets::a_changed_ticket_and_a_foreign_ticket_give_no_right,
    asks::each_request_has_its_outcome_in_one_event,
    asks::an_ask_without_requests_ends_at_once,
    asks::an_answer_after_the_timeout_comes_as_a_late_one,
    asks::a_cancelled_request_has_that_outcome,
    cancellations::a_cancellation_reaches_the_requests_of_an_ask,
    priorities::a_request_keeps_the_priority_of_the_asking_event,
    maps::a_handler_sees_the_writes_of_its_batch,
    maps::an_entry_or_a_name_above_its_limit_changes_nothing,
    maps::an_older_entry_is_upgraded_and_a_newer_one_makes_its_key_wait,
    maps::a_client_reads_the_entries_of_keys_with_several_fields,
];

/// These cases share a node and the processes `exporter` and `office`.
const LONG_WORK: &[Case] = cases![
    exports::a_retry_repeats_no_step_and_a_new_step_renews_the_attempts,
    exports::a_dead_letter_has_its_trace_and_keeps_its_steps_for_a_redrive,
    exports::another_input_makes_a_dead_letter,
    exports::a_running_job_shows_its_progress_and_a_waiting_one_its_reason,
    cancellations::a_cancelled_job_compensates_before_its_key_goes_on,
    cancellations::a_failed_compensation_is_a_dead_letter_whose_redrive_finishes_it,
    cancellations::a_compensation_that_breaks_a_step_rule_is_a_dead_letter,
    cancellations::a_job_that_caught_a_step_failure_is_reported_to_continue,
    cancellations::a_forced_cancellation_skips_the_compensation,
    cancellations::a_handler_cancels_the_other_events_of_its_key,
    cancellations::a_publisher_cancels_only_what_is_cancellable,
    state::a_timer_outlasts_twenty_attempts_and_then_pauses_its_key,
    priorities::an_urgent_event_overtakes_a_backlog,
    priorities::a_due_timer_overtakes_a_backlog,
    priorities::a_rate_can_be_given_for_a_minute,
];

/// These cases share a node and the process `merchant`.
const FAILING_STEPS: &[Case] = cases![
    steps::a_503_is_retried_without_a_refund,
    steps::an_inner_503_uses_no_attempt_of_the_outer_step,
    steps::large_results_survive_a_retry_and_stay_in_the_history,
    steps::an_exhausted_retry_policy_triggers_the_refund,
    steps::a_timed_out_step_has_an_unknown_outcome,
    steps::a_sibling_step_finishes_before_the_retry_or_the_refund,
    steps::a_redrive_retries_only_the_failed_step,
    steps::a_redrive_never_ships_once_the_refund_has_started,
    steps::retrying_a_paused_key_retries_only_the_failed_step,
    steps::a_write_inside_a_step_is_rejected,
    steps::a_result_that_does_not_round_trip_is_rejected,
];

/// These cases share a node and the process `scripted`.
const WORKFLOWS: &[Case] = cases![
    workflows::a_wait_commits_and_frees_the_key,
    workflows::deleting_the_state_keeps_the_run,
    workflows::signals_are_buffered_and_filtered,
    workflows::a_double_click_never_reaches_the_next_run,
    workflows::a_signal_can_be_a_request,
    workflows::an_outage_never_lets_a_timeout_overtake_a_step,
    workflows::an_unhandled_failure_pauses_until_it_is_resumed,
    workflows::a_failed_child_triggers_the_compensation,
    workflows::a_cancelled_run_compensates,
    workflows::a_parent_compensates_after_its_cancelled_child,
    workflows::queued_and_forced_cancellations_run_no_code,
    workflows::a_deploy_may_add_and_reorder_steps,
    workflows::a_mistake_pauses_the_run_until_it_is_fixed,
    workflows::continue_as_new_keeps_the_caller_and_the_signals,
    workflows::results_may_exceed_one_commit,
    workflows::a_result_is_private_to_its_caller,
];

const LARGE_ASKS: &[Case] = cases![asks::a_large_ask_is_read_in_pages,];

pub(super) fn cases_of_one_process(language: Language) {
    let deployment = Deployment::on_one_node(language);
    handlers::publish_before_the_first_start(&deployment);
    let _processes = deployment.start(["blue"]);
    run_all(&deployment, ONE_PROCESS);
}

pub(super) fn cases_of_two_processes(language: Language) {
    let deployment = Deployment::on_one_node(language);
    let _processes = deployment.start(["blue", "green"]);
    run_all(&deployment, TWO_PROCESSES);
}

/// The asker has this language, and the asked services have the next one. So each language plays both parts.
pub(super) fn cases_of_two_languages(language: Language) {
    let mut deployment = Deployment::on_one_node(language.next());
    let _asked = deployment.start(["asked"]);
    deployment.switch_to(language);
    let _asker = deployment.start(["asker"]);
    println!("`asker` is in {language:?}, and `asked` in {:?}", language.next());
    run_all(&deployment, ASKER_AND_ASKED);
}

pub(super) fn cases_of_an_asker_in_its_own_language(language: Language) {
    let deployment = Deployment::on_one_node(language);
    let _processes = deployment.start(["asked", "asker"]);
    run_all(&deployment, &[ASKER_AND_ASKED, LARGE_ASKS].concat());
}

pub(super) fn cases_of_long_work(language: Language) {
    let deployment = Deployment::on_one_node(language);
    let _processes = deployment.start(["exporter", "office"]);
    run_all(&deployment, LONG_WORK);
}

pub(super) fn cases_of_failing_steps(language: Language) {
    let deployment = Deployment::on_one_node(language);
    let _processes = deployment.start(["merchant"]);
    run_all(&deployment, FAILING_STEPS);
}

pub(super) fn cases_of_workflows(language: Language) {
    let deployment = Deployment::on_one_node(language);
    let _processes = deployment.start(["scripted"]);
    run_all(&deployment, WORKFLOWS);
}

/// Goes on after a failure, and names all cases that have failed.
fn run_all(deployment: &Deployment, cases: &[Case]) {
    let language = deployment.language;
    let mut failed = Vec::new();
    for (name, case) in cases {
        let began = Instant::now();
        let has_passed = catch_unwind(AssertUnwindSafe(|| case(deployment))).is_ok();
        let verdict = if has_passed { "passed" } else { "FAILED" };
        println!("{language:?}: {name} {verdict} in {:.1?}", began.elapsed());
        if !has_passed {
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "these cases have failed in {language:?}: {failed:#?}");
}
