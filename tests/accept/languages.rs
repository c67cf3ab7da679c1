//! One set of black-box cases for the same program in Rust, Python and TypeScript.
//!
//! The program is in `languages/program.{rs,py,mts}`. It writes a line to the file `handled` when a handler starts,
//! ends or is cancelled. A handler does not end while the file `hold-ID` exists for the id of its event, so no case
//! depends on the speed of the machine. Each process has a name, which is also its version:
//!
//! | name | behaviour |
//! |---|---|
//! | `broken` | every job fails |
//! | `canary` | it handles a further type, and has version 2 of the state |
//! | `caller` | it sends requests, and writes their results |
//! | `canceller` | it schedules events and cancels some, and writes the results |
//! | `waiter` | it sends one request, waits for minutes, and writes the result |
//! | `hog` | its only handler blocks its thread for ever |
//! | `asker` | it runs only `trips`, which asks `hotels`, answers their tickets, and reads `shelves` |
//! | `asked` | it runs only `hotels` and `shelves` |
//! | `exporter` | it runs only `exports`, whose jobs have steps and can be cancelled |
//! | `latecomer` | it cancels events that are not stored, and writes the results |
//! | `customer` | it cancels exports, and writes the results |
//! | `office` | it runs only `mails`, `chores` and `metered`, which have a priority, a timer and a rate |
//! | `merchant` | it runs only `checkouts` and `payouts`, whose steps fail on demand |
//! | `scripted` | it runs `scripted_workflow.*` instead |
//! | `typical…` | it runs `typical_workflows.*` instead; `typical-v2` adds steps to them |
//! | `banker` | it runs only `east` and `west`, which ask each other for every transfer |
//! | any other | nothing special |

mod asks;
mod backlog;
mod blame;
mod cancellations;
pub(crate) mod deployment;
mod exports;
mod gaps;
mod handlers;
mod hosts;
mod machines;
mod maps;
mod operations;
mod priorities;
mod read_models;
mod requests;
mod restarts;
mod scheduled;
mod shared;
mod state;
mod steps;
mod tickets;
mod values;
pub(crate) mod workflow_chaos;
mod workflows;

/// Makes a module with a test for each language out of each function, such as `cases_of_one_process::python`.
macro_rules! in_each_language {
    ($tier:literal, $module:ident: $($case:ident,)*) => {$(
        mod $case {
            use crate::languages::deployment::Language;
            use crate::languages::$module::$case;

            #[test]
            #[ignore = $tier]
            fn rust() {
                $case(Language::Rust);
            }

            #[test]
            #[ignore = $tier]
            fn python() {
                $case(Language::Python);
            }

            #[test]
            #[ignore = $tier]
            fn typescript() {
                $case(Language::TypeScript);
            }
        }
    )*};
}

in_each_language!("acceptance", shared:
    cases_of_one_process,
    cases_of_two_processes,
    cases_of_two_languages,
    cases_of_long_work,
    cases_of_failing_steps,
    cases_of_workflows,
);

in_each_language!("acceptance", workflows:
    a_run_continues_in_another_language,
    a_newer_entry_stops_only_its_key,
);

in_each_language!("acceptance", workflow_chaos:
    typical_workflows_survive_a_kill_and_a_deploy,
);

in_each_language!("acceptance", steps:
    a_deploy_never_triggers_a_compensation,
);

in_each_language!("acceptance", restarts:
    a_job_outlasts_a_short_drain_and_goes_on_in_another_language,
);

in_each_language!("acceptance", gaps:
    jobs_survive_the_kill_of_a_lone_node,
);

in_each_language!("acceptance", operations:
    a_withdrawn_canary_stops_only_its_own_type_and_state,
    a_migrated_key_goes_straight_to_the_new_version,
    a_broken_process_beside_a_healthy_one_costs_no_dead_letter,
    sigterm_repeats_nothing,
    sigkill_loses_nothing,
    the_kill_of_a_node_loses_nothing,
);

in_each_language!("acceptance", cancellations:
    a_cancellation_reports_an_outbox_that_is_down,
);

in_each_language!("acceptance", hosts:
    a_service_goes_on_when_its_new_secret_comes_late,
);

in_each_language!("acceptance", read_models:
    a_process_takes_no_events_until_its_read_model_has_caught_up,
);

mod slow {
    in_each_language!("slow", shared:
        cases_of_an_asker_in_its_own_language,
    );

    in_each_language!("slow", hosts:
        an_exit_in_a_handler_is_charged_to_its_event,
    );

    in_each_language!("slow", backlog:
        a_service_works_off_a_full_topic_to_which_it_emits,
        a_cycle_of_spilled_asks_drains_after_a_failover,
    );

    in_each_language!("slow", requests:
        a_caller_waits_across_restarts_without_publishing_again,
    );

    in_each_language!("slow", restarts:
        a_long_drain_spares_a_job,
        steps_outlast_the_kill_of_their_instance,
        steps_outlast_the_kill_of_the_leader,
        a_graceful_restart_of_a_lone_node_ends_no_job,
        graceful_restarts_of_three_nodes_end_no_job,
    );

    in_each_language!("slow", gaps:
        jobs_start_once_through_gaps_and_kills,
        gaps_that_outlast_the_lease_are_not_crashes,
        a_dead_machines_jobs_move_within_a_minute,
        long_jobs_resume_together_after_a_crash,
        a_short_job_fails_over_quickly,
    );

    in_each_language!("slow", steps:
        step_attempts_survive_a_crash,
        a_fatal_error_after_a_crash_has_an_unknown_outcome,
        crashes_in_the_first_step_pause_the_key,
    );

    in_each_language!("slow", workflows:
        a_full_signal_buffer_keeps_the_run,
    );

    in_each_language!("slow", workflow_chaos:
        typical_workflows_survive_chaos_on_three_nodes,
    );

    in_each_language!("slow", blame:
        a_healthy_job_is_not_blamed_for_the_crashes_of_others,
        an_event_that_blocks_all_workers_becomes_a_dead_letter,
    );

    in_each_language!("slow", operations:
        an_event_that_kills_its_process_becomes_the_only_dead_letter,
        a_round_robin_proxy_repeats_nothing,
        a_process_leaves_a_node_whose_disk_hangs,
        kills_of_all_nodes_behind_a_proxy_lose_nothing,
    );
}

/// These need default timeouts, or start many processes.
mod alone {
    use crate::languages::deployment::Language;
    use crate::languages::{gaps, machines};

    #[test]
    #[ignore = "acceptance"]
    fn the_guide_ends_with_a_service_and_programs_outlast_all_three_nodes() {
        machines::the_guide_ends_with_a_service_and_programs_outlast_all_three_nodes();
    }

    mod slow {
        use super::{Language, gaps};

        in_each_language!("slow", machines:
            jobs_stay_at_their_instance_when_its_node_is_cut_off,
        );

        #[test]
        #[ignore = "slow"]
        fn a_python_instance_returns_to_its_node_after_a_restart() {
            gaps::an_instance_returns_to_its_node_after_a_restart(Language::Python);
        }

        #[test]
        #[ignore = "slow"]
        fn a_typescript_instance_returns_to_its_node_after_a_restart() {
            gaps::an_instance_returns_to_its_node_after_a_restart(Language::TypeScript);
        }
    }
}
