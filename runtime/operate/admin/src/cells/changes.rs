//! The changes that cover all cells: pauses and schemas.
//!
//! This cell makes a change first, so a wrong request changes nothing. A cell that fails keeps no other cell from making
//! it, and the operator repeats it.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use tidings_actors::status::bridge::bridge_name;
use tidings_api::{AuditRecord, GroupInfo, RemovedSchemasInfo};
use tidings_state_machine::StateMachine;
use tidings_types::cell::Channel;
use tidings_types::credential::Role;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::schema::RegisteredSchema;

use crate::admin::Admin;
use crate::cell_question::{CellQuestion, Change};
use crate::error::FindError;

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

/// The number of things that a change has found in a cell. `None` if the cell lacks its group or its topic.
pub(super) type Changed = Option<u32>;

impl Admin {
    /// [Pauses](Self::pause) or [resumes](Self::resume) a group in the cells that have it. A bridge and the group of a
    /// broadcast service belong to their cell.
    ///
    /// # Errors
    /// If this cell lacks the group, or a cell has not made the change.
    pub async fn set_paused_in(
        &self,
        scope: CellScope,
        group: &GroupName,
        is_paused: bool,
    ) -> Result<GroupInfo, FindError> {
        let info = self.set_paused(group, is_paused).await?;
        let is_local = bridge_name(&info.name).is_some() || info.node.is_some();
        let scope = if is_local { CellScope::ThisCell } else { scope };
        let change = Change::SetPaused { group: group.clone(), is_paused };
        let others = self.change_other_cells(scope, change).await?;
        Ok(GroupInfo { cells: self.with_own_cell(others), ..info })
    }

    /// [Registers](Self::register_schema) a schema, and returns the cells that have it now.
    ///
    /// # Errors
    /// If a cell has not made the change.
    pub async fn register_schema_in(
        &self,
        scope: CellScope,
        topic: TopicName,
        schema: RegisteredSchema,
        credential: Option<&CredentialName>,
    ) -> Result<Vec<u16>, FindError> {
        self.register_schema(topic.clone(), schema.clone(), credential).await?;
        let change = Change::RegisterSchema { topic, schema };
        Ok(self.with_own_cell(self.change_other_cells(scope, change).await?))
    }

    /// [Removes](Self::remove_schemas) schemas in the cells that have their topic.
    ///
    /// # Errors
    /// If this cell lacks the topic, or a cell has not made the change.
    pub async fn remove_schemas_in(
        &self,
        scope: CellScope,
        topic: TopicName,
        event_type: String,
        owner: Option<String>,
        keeps_newest: bool,
    ) -> Result<RemovedSchemasInfo, FindError> {
        let own =
            self.remove_schemas(&topic, event_type.clone(), owner.clone(), keeps_newest).await?;
        let change = Change::RemoveSchemas { topic, event_type, owner, keeps_newest };
        let others = self.change_other_cells(scope, change).await?;
        Ok(RemovedSchemasInfo { removed: own.removed + others.values().sum::<u32>() })
    }

    /// Makes the change of another cell.
    pub(super) async fn change_here(
        &self,
        change: Change,
        credential: Option<CredentialName>,
    ) -> Result<Changed, FindError> {
        if let Some(name) = &credential {
            self.check_permission(name, &change).await?;
        }
        let changed = match change {
            Change::SetPaused { group, is_paused } => {
                self.set_paused(&group, is_paused).await.map(|_| 1)
            }
            Change::RegisterSchema { topic, schema } => {
                self.register_schema(topic, schema, credential.as_ref()).await?;
                Ok(1)
            }
            Change::RemoveSchemas { topic, event_type, owner, keeps_newest } => self
                .remove_schemas(&topic, event_type, owner, keeps_newest)
                .await
                .map(|it| it.removed),
        };
        match changed {
            Err(FindError::NotFound { .. }) => Ok(None),
            changed => changed.map(Some),
        }
    }

    /// Checks that the credential of this name could ask this cell for the change.
    async fn check_permission(
        &self,
        name: &CredentialName,
        change: &Change,
    ) -> Result<(), FindError> {
        let wanted = name.clone();
        let find = move |state: &StateMachine| state.credential(&wanted).cloned();
        let Some(credential) = self.node.read_state(find).await? else {
            return Err(FindError::NotFound { what: format!("credential {name}") });
        };
        let permissions = &credential.permissions;
        let is_team = permissions.role == Role::Team;
        let reason = match change {
            _ if credential.is_expired(self.node.wall_ms()) => Some("has expired".to_owned()),
            _ if permissions.role == Role::Admin => None,
            Change::SetPaused { group, .. } => {
                let topics = self.node.topics_of_group(group).await?;
                let may_consume = topics.iter().all(|topic| permissions.may_consume(group, topic));
                let is_allowed = is_team && permissions.may_join(group) && may_consume;
                (!is_allowed)
                    .then(|| format!("is no team that has the service {group} and its topics"))
            }
            // The state machine checks the commands that run on behalf of a credential.
            Change::RegisterSchema { .. } => None,
            Change::RemoveSchemas { topic, .. } => {
                let is_allowed = is_team && permissions.owns(topic);
                (!is_allowed).then(|| format!("is no team that owns the topic {topic}"))
            }
        };
        match reason {
            Some(reason) => Err(FindError::Forbidden { credential: name.to_string(), reason }),
            None => Ok(()),
        }
    }

    /// The other cells that have made a change, each with the number of things that it has found.
    async fn change_other_cells(
        &self,
        scope: CellScope,
        change: Change,
    ) -> Result<BTreeMap<u16, u32>, FindError> {
        let mut changed = BTreeMap::new();
        let CellScope::AllCells { audit, credential } = scope else { return Ok(changed) };
        if self.number_if_cell().is_none() {
            return Ok(changed);
        }
        let audit = audit.map(|it| *it);
        let cells = self.node.other_cells().await;
        let cells = cells.map_err(|error| FindError::Cells { failures: error.to_string() })?;
        let ask = |&cell: &u16| {
            let question =
                CellQuestion::Change { change: change.clone(), credential: credential.clone() };
            self.ask_cell::<Result<Changed, FindError>>(
                Channel::Cell(cell),
                question,
                audit.clone(),
            )
        };
        let answers = join_all(cells.iter().map(ask).collect::<Vec<_>>()).await;
        let mut failures = Vec::new();
        for (cell, answer) in cells.into_iter().zip(answers) {
            match answer {
                Ok(Ok(n_found)) => changed.extend(n_found.map(|n_found| (cell, n_found))),
                Ok(Err(error)) => failures.push(format!("cell {cell}: {error}")),
                Err(error) => failures.push(error.to_string()),
            }
        }
        if failures.is_empty() {
            Ok(changed)
        } else {
            Err(FindError::Cells { failures: failures.join("; ") })
        }
    }

    fn with_own_cell(&self, others: BTreeMap<u16, u32>) -> Vec<u16> {
        let mut cells: Vec<_> = others.into_keys().chain(self.number_if_cell()).collect();
        cells.sort_unstable();
        cells
    }
}
