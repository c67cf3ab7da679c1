//! The changes that cover all cells: pauses, seeks and schemas.
//!
//! This cell makes a change first, so a wrong request changes nothing. A cell that fails keeps no other cell from making
//! it, and the operator repeats it. A seek must not be repeated where it has worked, so all cells check it first.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use futures_util::future::join_all;
use tidings_actors::messages::rpc::Rpc;
use tidings_actors::status::bridge::bridge_name;
use tidings_api::{AuditRecord, RemovedSchemasInfo, SeekInfo, ServiceInfo};
use tidings_node::handle::cell_calls::{CELL_CALL_TIMEOUT, CellCall};
use tidings_state_machine::StateMachine;
use tidings_types::cell::Channel;
use tidings_types::credential::Role;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::schema::RegisteredSchema;

use crate::cells::Cells;
use crate::error::{FindError, SeekError};
use crate::rpcs::cells::{ApplyChange, Change, Seek};
use crate::rpcs::seek_terms::{CellSeek, SeekTo};

/// The timeout for a seek, which waits for running handlers.
const SEEK_TIMEOUT: Duration = Duration::from_secs(7);

/// The cells that a change covers. It makes no difference in a cluster that is no cell.
#[derive(Clone, Debug)]
pub enum CellScope {
    ThisCell,
    AllCells {
        /// The record of the request, for the audit topics of the other cells.
        audit: Option<Box<AuditRecord>>,
        /// The caller, unless it is an administrator. Each cell needs a credential of this name that allows the change.
        credential: Option<CredentialName>,
    },
}

impl CellScope {
    /// The scope of a change to this group. A bridge and the group of a broadcast service belong to their cell.
    fn for_group(self, group: &GroupName) -> Self {
        let is_local = bridge_name(group.as_str()).is_some() || group.owner().is_some();
        if is_local { Self::ThisCell } else { self }
    }

    /// The scope of a dry run, which leaves no record.
    fn without_audit(&self) -> Self {
        match self {
            Self::ThisCell => Self::ThisCell,
            Self::AllCells { credential, .. } => {
                Self::AllCells { audit: None, credential: credential.clone() }
            }
        }
    }
}

/// What a credential must be allowed to operate.
#[derive(Clone, Copy)]
enum Subject<'a> {
    Service(&'a GroupName),
    Topic(&'a TopicName),
    /// The state machine checks the commands that run on behalf of a credential.
    OwnSchema,
}

impl<'a> Subject<'a> {
    const fn of(change: &'a Change) -> Self {
        match change {
            Change::SetPaused { group, .. } => Self::Service(group),
            Change::RegisterSchema { .. } => Self::OwnSchema,
            Change::RemoveSchemas { topic, .. } => Self::Topic(topic),
        }
    }
}

/// The number of things that a change has found in a cell. `None` if the cell lacks its group or its topic.
pub(super) type Changed = Option<u32>;

impl Cells<'_> {
    /// [Pauses](crate::Groups::pause) or [resumes](crate::Groups::resume) a group in the cells that have it.
    ///
    /// # Errors
    /// If this cell lacks the group, or a cell has not made the change.
    pub async fn set_paused_in(
        self,
        scope: CellScope,
        group: &GroupName,
        is_paused: bool,
    ) -> Result<ServiceInfo, FindError> {
        let info = self.admin.groups().set_paused(group, is_paused).await?;
        let change = Change::SetPaused { group: group.clone(), is_paused };
        let others = self.change_other_cells(scope.for_group(group), change).await?;
        Ok(ServiceInfo { cells: self.with_own_cell(others), ..info })
    }

    /// [Moves](crate::Seeks::seek_with) a group in the cells where it reads the topic. An offset belongs to its
    /// cell, so a seek to an offset covers no other cell.
    ///
    /// Cancel safe: once this cell begins to move the group, all cells are asked to.
    ///
    /// # Errors
    /// If the seek fails in this cell, or its dry run in any cell; no cell has then moved the group. Also if another
    /// cell fails after that.
    pub async fn seek_in(self, scope: CellScope, seek: CellSeek) -> Result<SeekInfo, SeekError> {
        let scope = scope.for_group(&seek.group);
        if self.number_if_cell().is_none()
            || matches!(scope, CellScope::ThisCell)
            || matches!(seek.to, SeekTo::Offset(_))
        {
            return self.seek_own(&seek).await;
        }
        let group = seek.group.to_string();
        let mut preview = seek.clone();
        preview.options.dry_run = true;
        let own = self.seek_own(&preview).await?;
        let others = match self.seek_other_cells(scope.without_audit(), preview).await {
            Ok(others) => others,
            Err(failures) => return Err(SeekError::CellsRefuse { group, failures }),
        };
        if seek.options.dry_run {
            return Ok(self.sum_of_seeks(own, others));
        }
        let admin = self.admin.shared();
        self.admin
            .seeks()
            .run_to_end(Box::pin(async move {
                let own = admin.cells().seek_own(&seek).await?;
                match admin.cells().seek_other_cells(scope, seek).await {
                    Ok(others) => Ok(admin.cells().sum_of_seeks(own, others)),
                    Err(failures) => Err(SeekError::CellsNotMoved { group, failures }),
                }
            }))
            .await
    }

    /// [Registers](crate::Schemas::register) a schema, and returns the cells that have it now.
    ///
    /// # Errors
    /// If a cell has not made the change.
    pub async fn register_schema_in(
        self,
        scope: CellScope,
        topic: TopicName,
        schema: RegisteredSchema,
        credential: Option<&CredentialName>,
    ) -> Result<Vec<u16>, FindError> {
        self.admin.schemas().register(topic.clone(), schema.clone(), credential).await?;
        let change = Change::RegisterSchema { topic, schema };
        Ok(self.with_own_cell(self.change_other_cells(scope, change).await?))
    }

    /// [Removes](crate::Schemas::remove) schemas in the cells that have their topic.
    ///
    /// # Errors
    /// If this cell lacks the topic, or a cell has not made the change.
    pub async fn remove_schemas_in(
        self,
        scope: CellScope,
        topic: TopicName,
        event_type: String,
        owner: Option<String>,
        keeps_newest: bool,
    ) -> Result<RemovedSchemasInfo, FindError> {
        let own = self
            .admin
            .schemas()
            .remove(&topic, event_type.clone(), owner.clone(), keeps_newest)
            .await?;
        let change = Change::RemoveSchemas { topic, event_type, owner, keeps_newest };
        let others = self.change_other_cells(scope, change).await?;
        Ok(RemovedSchemasInfo { removed: own.removed + others.values().sum::<u32>() })
    }

    /// Makes the change of another cell.
    pub(super) async fn change_here(
        self,
        change: Change,
        credential: Option<CredentialName>,
    ) -> Result<Changed, FindError> {
        if let Some(name) = &credential {
            self.check_permission(name, Subject::of(&change)).await?;
        }
        let changed = match change {
            Change::SetPaused { group, is_paused } => {
                self.admin.groups().set_paused(&group, is_paused).await.map(|_| 1)
            }
            Change::RegisterSchema { topic, schema } => {
                self.admin.schemas().register(topic, schema, credential.as_ref()).await?;
                Ok(1)
            }
            Change::RemoveSchemas { topic, event_type, owner, keeps_newest } => self
                .admin
                .schemas()
                .remove(&topic, event_type, owner, keeps_newest)
                .await
                .map(|it| it.removed),
        };
        match changed {
            Err(FindError::NotFound { .. }) => Ok(None),
            changed => changed.map(Some),
        }
    }

    /// Makes the seek of another cell. `None` if this cell lacks the group, or the group does not read the topic here.
    pub(super) async fn seek_here(
        self,
        seek: CellSeek,
        credential: Option<CredentialName>,
    ) -> Result<Option<SeekInfo>, SeekError> {
        if let Some(name) = &credential {
            self.check_permission(name, Subject::Service(&seek.group)).await?;
        }
        match self.seek_own(&seek).await {
            Err(SeekError::Find(FindError::NotFound { .. })) => Ok(None),
            moved => moved.map(Some),
        }
    }

    async fn seek_own(self, seek: &CellSeek) -> Result<SeekInfo, SeekError> {
        Box::pin(self.admin.seeks().seek_with(&seek.group, &seek.topic, seek.to, seek.options))
            .await
    }

    /// Checks that the credential of this name could ask this cell for a change of the subject.
    async fn check_permission(
        self,
        name: &CredentialName,
        subject: Subject<'_>,
    ) -> Result<(), FindError> {
        let wanted = name.clone();
        let find = move |state: &StateMachine| state.credential(&wanted).cloned();
        let Some(credential) = self.node.read_state(find).await? else {
            return Err(FindError::NotFound { what: format!("credential {name}") });
        };
        let permissions = &credential.permissions;
        let is_team = permissions.role == Role::Team;
        let reason = match subject {
            _ if credential.is_expired(self.node.wall_ms()) => Some("has expired".to_owned()),
            _ if permissions.role == Role::Admin => None,
            Subject::Service(group) => {
                let topics = self.node.topics_of_group(group).await?;
                let may_consume = topics.iter().all(|topic| permissions.may_consume(group, topic));
                let is_allowed = is_team && permissions.may_join(group) && may_consume;
                (!is_allowed)
                    .then(|| format!("is not a team that has the service {group} and its topics"))
            }
            Subject::OwnSchema => None,
            Subject::Topic(topic) => {
                let is_allowed = is_team && permissions.owns(topic);
                (!is_allowed).then(|| format!("is not a team that owns the topic {topic}"))
            }
        };
        match reason {
            Some(reason) => Err(FindError::Forbidden { credential: name.to_string(), reason }),
            None => Ok(()),
        }
    }

    /// The other cells that have made a change, each with the number of things that it has found.
    async fn change_other_cells(
        self,
        scope: CellScope,
        change: Change,
    ) -> Result<BTreeMap<u16, u32>, FindError> {
        let CellScope::AllCells { audit, credential } = scope else { return Ok(BTreeMap::new()) };
        let rpc = ApplyChange { change, credential, audit: audit.map(|it| *it) };
        let changed = self.call_other_cells(&rpc, CELL_CALL_TIMEOUT).await;
        changed.map_err(|failures| FindError::Cells { failures })
    }

    async fn seek_other_cells(
        self,
        scope: CellScope,
        seek: CellSeek,
    ) -> Result<BTreeMap<u16, SeekInfo>, String> {
        let CellScope::AllCells { audit, credential } = scope else { return Ok(BTreeMap::new()) };
        let rpc = Seek { seek, credential, audit: audit.map(|it| *it) };
        self.call_other_cells(&rpc, SEEK_TIMEOUT).await
    }

    /// Returns the replies from the cells that have the RPC's subject. The error names the cells that failed.
    async fn call_other_cells<T, E: Display>(
        self,
        rpc: &impl Rpc<Reply = Result<Option<T>, E>>,
        within: Duration,
    ) -> Result<BTreeMap<u16, T>, String> {
        let mut changed = BTreeMap::new();
        if self.number_if_cell().is_none() {
            return Ok(changed);
        }
        let cells = self.node.other_cells().await.map_err(|error| error.to_string())?;
        let mut calls = Vec::new();
        for &cell in &cells {
            // A late repeat would undo the next change, or deliver a seek's events again.
            let call = CellCall { within, ..CellCall::once(Channel::Cell(cell)) };
            calls.push(self.node.call_cell(call, rpc));
        }
        let answers = join_all(calls).await;
        let mut failures = Vec::new();
        for (cell, answer) in cells.into_iter().zip(answers) {
            match answer {
                Ok(Ok(found)) => changed.extend(found.map(|found| (cell, found))),
                Ok(Err(error)) => failures.push(format!("cell {cell}: {error}")),
                Err(error) => failures.push(error.to_string()),
            }
        }
        if failures.is_empty() { Ok(changed) } else { Err(failures.join("; ")) }
    }

    fn sum_of_seeks(self, mut sum: SeekInfo, others: BTreeMap<u16, SeekInfo>) -> SeekInfo {
        for other in others.values() {
            sum.redelivers += other.redelivers;
            sum.silent += other.silent;
            sum.cancelled += other.cancelled;
            sum.forgotten += other.forgotten;
            sum.skips += other.skips;
            sum.missing += other.missing;
            sum.discards_dead_letters += other.discards_dead_letters;
            for effect in &other.also_discards {
                match sum.also_discards.iter_mut().find(|known| known.kind == effect.kind) {
                    Some(known) => known.count += effect.count,
                    None => sum.also_discards.push(effect.clone()),
                }
            }
        }
        SeekInfo { cells: self.with_own_cell(others), ..sum }
    }

    fn with_own_cell<T>(self, others: BTreeMap<u16, T>) -> Vec<u16> {
        let mut cells: Vec<_> = others.into_keys().chain(self.number_if_cell()).collect();
        cells.sort_unstable();
        cells
    }
}
