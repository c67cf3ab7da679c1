//! The types that a node reports over HTTP, in the command line and in Rust.
//!
//! Scripts rely on these structs: fields are added and never renamed. The crate depends on no part
//! of a node, so that a client can use it alone.

mod backlog;
mod bridges;
mod chain;
mod cluster;
mod credentials;
mod events;
mod groups;
mod instances;
pub mod json;
mod schemas;
mod services;
mod state;
mod text;
mod topics;

pub use backlog::{
    BacklogInfo, CircuitBreakerInfo, UnhealthyMemberInfo, WaitInfo, WaitReason, WaitingCountInfo,
    WaitingKeyInfo, WaitingTenantInfo,
};
pub use bridges::BridgeInfo;
pub use chain::{CauseInfo, ChainEventInfo, ChainInfo};
pub use cluster::{
    CheckInfo, HistoryInfo, HistoryTotals, IncidentInfo, NodeInfo, OverviewInfo, ProblemInfo,
    StatusInfo,
};
pub use credentials::{CredentialInfo, IssuedCredential};
pub use events::{
    AttemptInfo, CancelInfo, DeadLetterInfo, DeadLetterList, DeliveryHistoryInfo, DiscardInfo,
    DuplicateInfo, EventInfo, GroupDeliveryInfo, RedriveInfo, RelatedEventInfo, RetryInfo,
    RetryingEventInfo, ScheduledEventInfo, SettledAs, is_zero,
};
pub use groups::{
    BlockedHandlerInfo, EventTypeInfo, ForgetInfo, GroupInfo, HandlerMsInfo, NodeWorkersInfo,
    SeekInfo, SubscriptionInfo, UndecodableInfo,
};
pub use instances::{InstanceInfo, InstanceServiceInfo, InstanceState};
pub use schemas::{
    FieldError, RemovedSchemasInfo, SchemaInfo, SchemaRole, TopicTypeInfo, TopicTypesInfo,
};
pub use services::{ChildInfo, RestartInfo, RunningInfo, ServiceInfo};
pub use state::{
    KeyStateInfo, KeyStatePage, KeyedStateInfo, ResetInfo, ResetTopicInfo, StateEditInfo,
    TimerInfo, TimerPage, UnreadableStateInfo,
};
pub use text::{printable, shell_quote, time_text};
pub use topics::{RetentionInfo, TopicChangeInfo, TopicInfo};
