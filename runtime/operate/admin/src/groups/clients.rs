//! Notes the consumers over HTTP that this node refuses, and finds the refused consumers of all nodes.

use std::collections::BTreeMap;

use tidings_api::{GroupInfo, ProblemInfo};
use tidings_node::error::CallError;
use tidings_node::http_consumers::LeaseError;
use tidings_types::name::{CredentialName, GroupName};

use crate::admin::Admin;
use crate::lock::lock;
use crate::problems::clients::clients_refused;
use crate::problems::text::quoted;
use crate::refused_clients::{Lack, Refusal};
use crate::view::ClusterView;

const USER_AGENT_CHARS_MAX: usize = 60;
/// The bytes of pending events that are searched for a type, each time that problems are looked for.
const SEARCH_BYTES: usize = 1 << 20;

impl Admin {
    /// Takes the error of a request for a lease. If the client lacks a topic or a type of its group, a problem names
    /// the client for the next minute.
    pub fn note_lease_error(
        &self,
        error: &LeaseError,
        credential: Option<&CredentialName>,
        user_agent: Option<&str>,
    ) {
        let (group, lack) = match error {
            LeaseError::UnknownTopic { group, topic } => (group, Lack::Topic(topic.to_string())),
            LeaseError::UnknownType { group, event_type } => {
                (group, Lack::Type(event_type.clone()))
            }
            _ => return,
        };
        let program =
            user_agent.map(|it| quoted(&it.chars().take(USER_AGENT_CHARS_MAX).collect::<String>()));
        let credential =
            credential.map(|name| format!(" with the credential {name}")).unwrap_or_default();
        let client = format!(
            "{}{credential} at {}",
            program.as_deref().unwrap_or("a client"),
            self.node.id()
        );
        lock(&self.refused_clients).add(group.as_str(), Refusal { lack, client }, self.node.now());
    }

    /// One problem for each topic or type that the group still has, and that its clients lack.
    pub(crate) async fn client_problems(
        &self,
        group: &GroupInfo,
        view: &ClusterView,
    ) -> Result<Vec<ProblemInfo>, CallError> {
        let (mut by_lack, mut problems) = (BTreeMap::<_, Vec<&str>>::new(), Vec::new());
        for Refusal { lack, client } in view.refusals(&group.name) {
            by_lack.entry(lack).or_default().push(client);
        }
        for (lack, clients) in by_lack {
            let n_unsettled = self.n_unsettled(group, lack).await?;
            problems.extend(n_unsettled.map(|n| clients_refused(group, lack, &clients, n)));
        }
        Ok(problems)
    }

    /// An upper bound of the pending events of a topic or a type. `None` if the group has given it up.
    async fn n_unsettled(&self, group: &GroupInfo, lack: &Lack) -> Result<Option<u64>, CallError> {
        let kind = match lack {
            Lack::Topic(topic) => {
                return Ok(group
                    .subscriptions
                    .iter()
                    .find(|it| it.topic == *topic)
                    .map(|it| it.lag));
            }
            Lack::Type(kind) => kind,
        };
        let name = GroupName::new(&*group.name).ok();
        let found = self.node.read_state(move |state| state.group(&name?)).await?;
        let Some(found) = found.filter(|it| it.types.contains(kind)) else { return Ok(None) };
        let unsettled = self.reader.unsettled_of_type(found.id, kind, SEARCH_BYTES).await?;
        Ok(Some(unsettled.n_events + group.redriven))
    }
}
