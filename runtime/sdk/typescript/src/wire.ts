// Generated from openapi.json by .ci/generate-typescript. Do not edit.

import type { Json } from "./json.js";

export type paths = Record<string, never>;
export type webhooks = Record<string, never>;
export interface components {
    schemas: {
        Activation: {
            cancelling?: boolean | undefined;
            input: Json;
            key_prefix: string;
            losing_asks?: string[] | undefined;
            next_records?: string | undefined;
            next_signals?: string | undefined;
            now_ms: number;
            other_waits?: components["schemas"]["OpenWait"][] | undefined;
            records: components["schemas"]["JournalRecord"][];
            run: string;
            signals: components["schemas"]["Signal"][];
            step_keys?: {
                [key: string]: string;
            } | undefined;
            steps_opened?: boolean | undefined;
            wait?: components["schemas"]["OpenWait"] | undefined;
            workflow: string;
        };
        ActivationPage: {
            next?: string | undefined;
            records: components["schemas"]["JournalRecord"][];
            signals: components["schemas"]["Signal"][];
        };
        Answer: {
            data?: Json | undefined;
            data_base64?: string | undefined;
            error?: string | undefined;
            index: number;
            key?: string | undefined;
            outcome: components["schemas"]["AnswerOutcome"];
            reply?: Json | undefined;
            service?: string | undefined;
            type?: string | undefined;
        };
        /** @enum {string} */
        AnswerOutcome: "replied" | "no_reply" | "dead_letter" | "failed" | "expired" | "cancelled" | "unavailable" | "timeout" | "erased";
        AnswerPage: {
            context?: Json | undefined;
            items: components["schemas"]["Answer"][];
            next: number | null;
        };
        AppendRequest: {
            changes: Json[];
            keep?: number | undefined;
            version?: number | undefined;
        };
        Ask: {
            answered: number;
            caused_by: string;
            deadline: string;
            has_ended: boolean;
            id: number;
            request_type: string;
            requests: number;
            waits_for: string[];
        };
        AskedEvent: {
            data?: Json | undefined;
            data_base64?: string | undefined;
            headers?: [
                string,
                string
            ][] | undefined;
            key?: string | undefined;
            service: string;
            time?: string | undefined;
            topic: string;
            type: string;
        };
        AskRequest: {
            context?: Json | undefined;
            context_is_null?: boolean | undefined;
            n_emitted_before?: number | undefined;
            requests?: components["schemas"]["AskedEvent"][] | undefined;
            timeout_ms: number;
            type?: string | undefined;
        };
        BatchingRequest: {
            size: number;
            wait_ms?: number | undefined;
        };
        /** @enum {string} */
        CancellationOutcome: "cancelled" | "cancelling" | "too_late" | "outbox_behind";
        Cancelled: {
            cancelled: number;
            in_other_cells?: number | undefined;
            is_outbox_behind?: boolean | undefined;
            may_continue?: number | undefined;
            outcome: components["schemas"]["CancellationOutcome"];
            refused: number;
            was_running: boolean;
        };
        CancelNotice: {
            service: string;
            token: string;
        };
        Change: {
            number: number;
            position: string;
            time: string;
            value?: Json | undefined;
            version: number;
        };
        ChangePage: {
            changes: components["schemas"]["Change"][];
            history?: components["schemas"]["KeyHistory"] | undefined;
            more: boolean;
        };
        ClientRequest: {
            drain_timeout_ms?: number | undefined;
            host?: string | undefined;
            id: string;
            pid?: number | undefined;
            program?: string | undefined;
            services?: string[] | undefined;
            version?: string | undefined;
        };
        CrashRequest: {
            is_down?: boolean | undefined;
            reason: string;
        };
        DeadLetterInput: {
            data?: Json | undefined;
            error: string;
            headers?: {
                [key: string]: string;
            } | undefined;
            id: string;
            type: string;
        };
        /** @enum {string} */
        DeadLetterReason: "fatal" | "attempts_exhausted" | "undecodable" | "operator" | "process_crashed" | "waited_too_long" | "wrong_topic" | "unstorable";
        EmittedEvent: {
            data?: Json | undefined;
            data_base64?: string | undefined;
            deliver_at?: string | undefined;
            headers?: [
                string,
                string
            ][] | undefined;
            id?: string | undefined;
            key?: string | undefined;
            time?: string | undefined;
            topic: string;
            type: string;
        };
        EntriesRequest: {
            changes?: number | undefined;
            from?: string | undefined;
            key: string;
            limit?: number | undefined;
            map: string;
            names?: string[] | undefined;
            prefix?: string | undefined;
            reverse?: boolean | undefined;
            revision?: string | undefined;
            to?: string | undefined;
            with_state?: boolean | undefined;
        };
        Entry: {
            name: string;
            value?: Json | undefined;
            version: number;
        };
        EntryPage: {
            count: number;
            entries: components["schemas"]["Entry"][];
            more: boolean;
            revision: string | null;
            state?: components["schemas"]["StateValue"] | undefined;
        };
        Event: {
            data: Json;
            data_base64?: string | undefined;
            headers?: [
                string,
                string
            ][] | undefined;
            id: string;
            key?: string | undefined;
            offset: number;
            partition?: number | undefined;
            time: string;
            type: string;
        };
        EventPlace: {
            offset: number;
            topic: string;
        };
        EventResult: {
            deliver_at?: string | undefined;
            duplicate?: boolean | undefined;
            offset?: number | undefined;
            partition?: number | undefined;
        };
        /** @enum {string} */
        FailureOutcome: "failed" | "cancelled";
        GivenUp: {
            error: string;
            reason: components["schemas"]["DeadLetterReason"];
        };
        /** @enum {string} */
        HandlerPriority: "low" | "normal" | "high";
        HandlerRequest: {
            batch?: boolean | undefined;
            cancellable?: boolean | undefined;
            max_silence_ms?: number | undefined;
            on_dead_letter?: boolean | undefined;
            on_max_attempts?: components["schemas"]["LastResort"] | undefined;
            priority?: components["schemas"]["HandlerPriority"] | undefined;
            retry?: components["schemas"]["RetryPolicyRequest"] | undefined;
            schedule?: components["schemas"]["HandlerScheduleRequest"] | undefined;
            topic?: string | undefined;
            type?: string | undefined;
            wait_limit_ms?: number | undefined;
            workflow?: components["schemas"]["HandlerWorkflowRequest"] | undefined;
        };
        HandlerScheduleRequest: {
            cron: string;
            name: string;
            zone?: string | undefined;
        };
        HandlerWorkflowRequest: {
            keep_failed_for_ms?: number | undefined;
            keep_for_ms?: number | undefined;
            receives?: components["schemas"]["SignalTypeRequest"][] | undefined;
            skip_if_running?: boolean | undefined;
        };
        JournalRecord: {
            abandoned?: boolean | undefined;
            answers?: components["schemas"]["RecordedAnswer"][] | undefined;
            duration_ms?: number | undefined;
            error?: string | undefined;
            input_hash?: string | undefined;
            kind: components["schemas"]["OperationKind"];
            name: string;
            outcome_unknown?: boolean | undefined;
            state: components["schemas"]["OperationState"];
            ticket?: string | undefined;
            type?: string | undefined;
            value?: Json | undefined;
        };
        KeyHistory: {
            first: number;
            last: number;
        };
        KeyState: {
            asks?: components["schemas"]["Ask"][] | undefined;
            bytes: number;
            history?: components["schemas"]["KeyHistory"] | undefined;
            key: string;
            maps?: components["schemas"]["StateMap"][] | undefined;
            state: Json;
            state_base64?: string | undefined;
            timers: components["schemas"]["Timer"][];
            version: number | null;
        };
        KeyStatePage: {
            cursor: string | null;
            keys: components["schemas"]["KeyState"][];
        };
        /** @enum {string} */
        LastResort: "dead_letter" | "pause_key";
        Lease: {
            events: components["schemas"]["LeasedEvent"][];
            expires_in_ms?: number | undefined;
            fenced?: string[] | undefined;
            instance: string;
            is_catching_up?: boolean | undefined;
            now_ms: number;
            service: string;
        };
        LeasedEvent: {
            activation?: components["schemas"]["Activation"] | undefined;
            answers?: components["schemas"]["AnswerPage"] | undefined;
            asked_ms?: number | undefined;
            attempt: number;
            caller?: string | undefined;
            data: Json;
            data_base64?: string | undefined;
            fence: number;
            given_up?: components["schemas"]["GivenUp"] | undefined;
            has_steps?: boolean | undefined;
            headers?: [
                string,
                string
            ][] | undefined;
            id: string;
            is_last_attempt?: boolean | undefined;
            key?: string | undefined;
            offset: number;
            original_service?: string | undefined;
            partition?: number | undefined;
            run?: number | undefined;
            state?: components["schemas"]["LeasedState"] | undefined;
            stored_ms?: number | undefined;
            ticket?: string | undefined;
            time: string;
            token: string;
            topic: string;
            type: string;
            unchecked_key?: string | undefined;
            wants_reply?: boolean | undefined;
        };
        LeasedState: {
            cancellations?: string[] | undefined;
            maps?: {
                [key: string]: number;
            } | undefined;
            open_run?: Json | undefined;
            revision?: string | undefined;
            value?: Json | undefined;
            version: number;
        };
        LeaseRequest: {
            client?: components["schemas"]["ClientRequest"] | undefined;
            crash?: components["schemas"]["CrashRequest"] | undefined;
            holding?: string[] | undefined;
            lease_ms?: number | undefined;
            max_events?: number | undefined;
            plan?: components["schemas"]["PlanRequest"] | undefined;
            sequence?: number | undefined;
            topics?: string[] | undefined;
            types?: string[] | undefined;
            wait_ms?: number | undefined;
        };
        LimitRequest: {
            concurrency?: number | undefined;
            per_hour?: number | undefined;
            per_minute?: number | undefined;
            per_second?: number | undefined;
        };
        MapChangeRequest: {
            clear?: boolean | undefined;
            remove?: string[] | undefined;
            set?: {
                [key: string]: Json;
            } | undefined;
            set_null?: string[] | undefined;
            version?: number | undefined;
        };
        NodeFrameHead: {
            id?: number | undefined;
            notice?: components["schemas"]["NoticeKind"] | undefined;
            push?: number | undefined;
            status?: number | undefined;
        };
        NodesNotice: {
            cluster: string;
            urls: string[];
        };
        /** @enum {string} */
        NoticeKind: "draining" | "cancel" | "nodes";
        OpenSteps: {
            cancelling?: boolean | undefined;
            key_prefix: string;
            next_step?: number | undefined;
            now_ms: number;
            steps: components["schemas"]["Step"][];
        };
        OpenWait: {
            kind: components["schemas"]["OperationKind"];
            name: string;
            timed_out?: boolean | undefined;
            until_ms?: number | undefined;
        };
        /** @enum {string} */
        OperationKind: "step" | "once" | "sleep" | "receive" | "ask" | "select";
        /** @enum {string} */
        OperationKindInput: "step" | "once" | "sleep" | "receive" | "ask" | "select";
        /** @enum {string} */
        OperationState: "succeeded" | "failed" | "timed_out" | "cancelled" | "running" | "retrying" | "waiting" | "woken";
        Outcome: {
            asks?: components["schemas"]["AskRequest"][] | undefined;
            cancel_expiry?: boolean | undefined;
            cancel_timers?: string[] | undefined;
            copy_to_key?: string | undefined;
            dead_letters?: components["schemas"]["DeadLetterInput"][] | undefined;
            delay_ms?: number | undefined;
            delete_state?: boolean | undefined;
            duration_us?: number | undefined;
            emit?: components["schemas"]["EmittedEvent"][] | undefined;
            error?: string | undefined;
            expire_in_ms?: number | undefined;
            history?: components["schemas"]["AppendRequest"] | undefined;
            maps?: {
                [key: string]: components["schemas"]["MapChangeRequest"];
            } | undefined;
            outcome: components["schemas"]["OutcomeKind"];
            reply?: Json | undefined;
            reply_failure?: components["schemas"]["ReplyFailure"] | undefined;
            reply_is_null?: boolean | undefined;
            reply_later?: components["schemas"]["ReplyLaterRequest"] | undefined;
            state?: Json | undefined;
            state_is_null?: boolean | undefined;
            steps_unopened?: boolean | undefined;
            ticket_replies?: components["schemas"]["TicketReplyRequest"][] | undefined;
            timers?: {
                [key: string]: number;
            } | undefined;
            timers_at?: {
                [key: string]: number;
            } | undefined;
            token: string;
            trace?: string | undefined;
            turn?: components["schemas"]["Turn"] | undefined;
            unreached_steps?: string[] | undefined;
        };
        /** @enum {string} */
        OutcomeKind: "ack" | "retry" | "dead_letter" | "skip" | "timeout" | "undecodable" | "unstorable" | "unreadable_state" | "diverged" | "unavailable" | "step_retry" | "step_failed" | "no_capacity" | "checkpoint" | "release" | "overdue";
        PastState: {
            state?: components["schemas"]["StateValue"] | undefined;
        };
        PlanRequest: {
            batch?: components["schemas"]["BatchingRequest"] | undefined;
            broadcast?: boolean | undefined;
            from?: components["schemas"]["StartPosition"] | undefined;
            handlers?: components["schemas"]["HandlerRequest"][] | undefined;
            ignore?: string[] | undefined;
            limit?: components["schemas"]["LimitRequest"] | undefined;
            limit_per_key_prefix?: components["schemas"]["TenantLimitRequest"] | undefined;
            propagate?: string[] | undefined;
            retry?: components["schemas"]["RetryPolicyRequest"] | undefined;
            state_version?: number | undefined;
            workers?: number | undefined;
        };
        Progress: {
            done?: number | undefined;
            message?: string | undefined;
            total?: number | undefined;
        };
        Published: {
            count?: number | undefined;
            deliver_at?: string | undefined;
            duplicate?: boolean | undefined;
            error?: string | undefined;
            events?: components["schemas"]["EventResult"][] | undefined;
            first_offset?: number | undefined;
            id?: string | undefined;
            offset?: number | undefined;
            outcome?: components["schemas"]["RequestOutcome"] | undefined;
            partition?: number | undefined;
            reply?: Json | undefined;
            topic: string;
            warnings?: string[] | undefined;
        };
        RecordedAnswer: {
            error?: string | undefined;
            outcome: components["schemas"]["AnswerOutcome"];
            reply?: Json | undefined;
        };
        RecordInput: {
            cancelled?: boolean | undefined;
            kind: components["schemas"]["OperationKindInput"];
            losers?: components["schemas"]["WaitInput"][] | undefined;
            n_asks?: number | undefined;
            n_emitted?: number | undefined;
            name: string;
            signal?: string | undefined;
            timed_out?: boolean | undefined;
            value?: Json | undefined;
        };
        RefusedAck: {
            detail: string;
            token: string;
        };
        ReplyFailure: {
            error?: string | undefined;
            outcome: components["schemas"]["FailureOutcome"];
        };
        ReplyLaterRequest: {
            services?: string[] | undefined;
            within_ms: number;
        };
        ReportResult: {
            cancelled?: string[] | undefined;
            fenced?: string[] | undefined;
            now_ms: number;
            refused?: components["schemas"]["RefusedAck"][] | undefined;
            warnings?: string[] | undefined;
        };
        /** @enum {string} */
        RequestOutcome: "replied" | "no_reply" | "dead_letter" | "failed" | "expired" | "cancelled" | "pending" | "unavailable";
        RetryPolicyRequest: {
            attempts?: number | undefined;
            first_ms?: number | undefined;
            last_ms?: number | undefined;
        };
        RunningEvent: {
            for_ms?: number | undefined;
            progress?: components["schemas"]["Progress"] | undefined;
            step?: string | undefined;
            step_started_ms?: number | undefined;
            token: string;
        };
        RunResult: {
            error?: string | undefined;
            result?: Json | undefined;
            status: components["schemas"]["RunStatus"];
        };
        /** @enum {string} */
        RunStatus: "queued" | "running" | "waiting" | "retrying" | "paused" | "cancelling" | "completed" | "failed" | "cancelled";
        Signal: {
            data: Json;
            leftover?: boolean | undefined;
            place: string;
            sent_ms: number;
            ticket?: string | undefined;
            type: string;
        };
        SignalReplyRequest: {
            reply?: Json | undefined;
            ticket: string;
        };
        SignalTypeRequest: {
            topic: string;
            type: string;
        };
        /** @enum {string} */
        StartPosition: "earliest" | "latest";
        StateMap: {
            bytes: number;
            entries: number;
            name: string;
        };
        StateValue: {
            value?: Json | undefined;
            version: number;
        };
        Step: {
            abandoned?: boolean | undefined;
            attempt: number;
            calls: number;
            duration_ms: number;
            error?: string | undefined;
            failing_since_ms?: number | undefined;
            failures: number;
            handled?: boolean | undefined;
            input_hash?: string | undefined;
            name: string;
            omitted_bytes?: number | undefined;
            outcome_unknown?: boolean | undefined;
            result?: Json | undefined;
            retry_at_ms?: number | undefined;
            started_ms: number;
            state: components["schemas"]["StepState"];
        };
        StepInput: {
            abandoned?: boolean | undefined;
            after_failure?: boolean | undefined;
            calls?: number | undefined;
            duration_ms: number;
            error?: string | undefined;
            failing_since_ms?: number | undefined;
            failures?: number | undefined;
            input_hash?: string | undefined;
            name: string;
            outcome_unknown?: boolean | undefined;
            result?: Json | undefined;
            retry_at_ms?: number | undefined;
            started_ms: number;
            state?: components["schemas"]["StepState"] | undefined;
        };
        /** @enum {string} */
        StepState: "succeeded" | "failed" | "cancelled" | "running" | "retrying";
        StoredTime: {
            stored_ms: number;
        };
        TenantLimitRequest: {
            concurrency?: number | undefined;
            per_hour?: number | undefined;
            per_minute?: number | undefined;
            per_second?: number | undefined;
            separator: string;
        };
        TicketReplyRequest: {
            failure?: components["schemas"]["ReplyFailure"] | undefined;
            reply?: Json | undefined;
            ticket: string;
        };
        Timer: {
            due_at: string;
            key: string;
            name: string | null;
            state?: components["schemas"]["TimerState"] | undefined;
        };
        /** @enum {string} */
        TimerState: "overdue" | "dead";
        Turn: {
            cancellation_raised?: boolean | undefined;
            ending: components["schemas"]["TurnEnding"];
            error?: string | undefined;
            last_step?: components["schemas"]["StepInput"] | undefined;
            other_waits?: components["schemas"]["WaitInput"][] | undefined;
            records?: components["schemas"]["RecordInput"][] | undefined;
            replies?: components["schemas"]["SignalReplyRequest"][] | undefined;
            steps?: components["schemas"]["StepInput"][] | undefined;
            value?: Json | undefined;
            wait?: components["schemas"]["WaitInput"] | undefined;
        };
        /** @enum {string} */
        TurnEnding: "waiting" | "completed" | "failed" | "cancelled" | "continued";
        Update: {
            change?: components["schemas"]["Change"] | undefined;
            kind: components["schemas"]["UpdateKind"];
            number: number;
            position: string;
            state?: components["schemas"]["StateValue"] | undefined;
        };
        /** @enum {string} */
        UpdateKind: "state" | "change" | "reset";
        UpdatePage: {
            updates: components["schemas"]["Update"][];
        };
        WaitInput: {
            cancel_requests?: boolean | undefined;
            keys?: string[] | undefined;
            kind: components["schemas"]["OperationKindInput"];
            name: string;
            ready?: boolean | undefined;
            requests?: components["schemas"]["AskedEvent"][] | undefined;
            service?: string | undefined;
            timeout_ms?: number | undefined;
            types?: string[] | undefined;
            until_ms?: number | undefined;
        };
    };
    responses: never;
    parameters: never;
    requestBodies: never;
    headers: never;
    pathItems: never;
}
export type Activation = components['schemas']['Activation'];
export type ActivationPage = components['schemas']['ActivationPage'];
export type Answer = components['schemas']['Answer'];
export type AnswerOutcome = components['schemas']['AnswerOutcome'];
export type AnswerPage = components['schemas']['AnswerPage'];
export type AppendRequest = components['schemas']['AppendRequest'];
export type Ask = components['schemas']['Ask'];
export type AskedEvent = components['schemas']['AskedEvent'];
export type AskRequest = components['schemas']['AskRequest'];
export type BatchingRequest = components['schemas']['BatchingRequest'];
export type CancellationOutcome = components['schemas']['CancellationOutcome'];
export type Cancelled = components['schemas']['Cancelled'];
export type CancelNotice = components['schemas']['CancelNotice'];
export type Change = components['schemas']['Change'];
export type ChangePage = components['schemas']['ChangePage'];
export type ClientRequest = components['schemas']['ClientRequest'];
export type CrashRequest = components['schemas']['CrashRequest'];
export type DeadLetterInput = components['schemas']['DeadLetterInput'];
export type DeadLetterReason = components['schemas']['DeadLetterReason'];
export type EmittedEvent = components['schemas']['EmittedEvent'];
export type EntriesRequest = components['schemas']['EntriesRequest'];
export type Entry = components['schemas']['Entry'];
export type EntryPage = components['schemas']['EntryPage'];
export type Event = components['schemas']['Event'];
export type EventPlace = components['schemas']['EventPlace'];
export type EventResult = components['schemas']['EventResult'];
export type FailureOutcome = components['schemas']['FailureOutcome'];
export type GivenUp = components['schemas']['GivenUp'];
export type HandlerPriority = components['schemas']['HandlerPriority'];
export type HandlerRequest = components['schemas']['HandlerRequest'];
export type HandlerScheduleRequest = components['schemas']['HandlerScheduleRequest'];
export type HandlerWorkflowRequest = components['schemas']['HandlerWorkflowRequest'];
export type JournalRecord = components['schemas']['JournalRecord'];
export type KeyHistory = components['schemas']['KeyHistory'];
export type KeyState = components['schemas']['KeyState'];
export type KeyStatePage = components['schemas']['KeyStatePage'];
export type LastResort = components['schemas']['LastResort'];
export type Lease = components['schemas']['Lease'];
export type LeasedEvent = components['schemas']['LeasedEvent'];
export type LeasedState = components['schemas']['LeasedState'];
export type LeaseRequest = components['schemas']['LeaseRequest'];
export type LimitRequest = components['schemas']['LimitRequest'];
export type MapChangeRequest = components['schemas']['MapChangeRequest'];
export type NodeFrameHead = components['schemas']['NodeFrameHead'];
export type NodesNotice = components['schemas']['NodesNotice'];
export type NoticeKind = components['schemas']['NoticeKind'];
export type OpenSteps = components['schemas']['OpenSteps'];
export type OpenWait = components['schemas']['OpenWait'];
export type OperationKind = components['schemas']['OperationKind'];
export type OperationKindInput = components['schemas']['OperationKindInput'];
export type OperationState = components['schemas']['OperationState'];
export type Outcome = components['schemas']['Outcome'];
export type OutcomeKind = components['schemas']['OutcomeKind'];
export type PastState = components['schemas']['PastState'];
export type PlanRequest = components['schemas']['PlanRequest'];
export type Progress = components['schemas']['Progress'];
export type Published = components['schemas']['Published'];
export type RecordedAnswer = components['schemas']['RecordedAnswer'];
export type RecordInput = components['schemas']['RecordInput'];
export type RefusedAck = components['schemas']['RefusedAck'];
export type ReplyFailure = components['schemas']['ReplyFailure'];
export type ReplyLaterRequest = components['schemas']['ReplyLaterRequest'];
export type ReportResult = components['schemas']['ReportResult'];
export type RequestOutcome = components['schemas']['RequestOutcome'];
export type RetryPolicyRequest = components['schemas']['RetryPolicyRequest'];
export type RunningEvent = components['schemas']['RunningEvent'];
export type RunResult = components['schemas']['RunResult'];
export type RunStatus = components['schemas']['RunStatus'];
export type Signal = components['schemas']['Signal'];
export type SignalReplyRequest = components['schemas']['SignalReplyRequest'];
export type SignalTypeRequest = components['schemas']['SignalTypeRequest'];
export type StartPosition = components['schemas']['StartPosition'];
export type StateMap = components['schemas']['StateMap'];
export type StateValue = components['schemas']['StateValue'];
export type Step = components['schemas']['Step'];
export type StepInput = components['schemas']['StepInput'];
export type StepState = components['schemas']['StepState'];
export type StoredTime = components['schemas']['StoredTime'];
export type TenantLimitRequest = components['schemas']['TenantLimitRequest'];
export type TicketReplyRequest = components['schemas']['TicketReplyRequest'];
export type Timer = components['schemas']['Timer'];
export type TimerState = components['schemas']['TimerState'];
export type Turn = components['schemas']['Turn'];
export type TurnEnding = components['schemas']['TurnEnding'];
export type Update = components['schemas']['Update'];
export type UpdateKind = components['schemas']['UpdateKind'];
export type UpdatePage = components['schemas']['UpdatePage'];
export type WaitInput = components['schemas']['WaitInput'];
export type $defs = Record<string, never>;
export type operations = Record<string, never>;
