//! The RPCs between the admins of one cluster.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_actors::messages::rpc::{RpcRequest, rpc};
use tidings_api::{IncidentInfo, SupervisorInfo};
use tidings_node::handle::reports::Scope;
use tidings_types::id::{NodeId, TopicId};
use tidings_types::name::GroupName;
use tidings_types::offset::Offset;

use crate::admin::Admin;
use crate::view::LocalView;

/// Describes the node and its services.
#[derive(Serialize, Deserialize)]
pub(crate) struct DescribeNode(pub(crate) Scope);
rpc!(DescribeNode, "describe_node", LocalView);

/// Lists the node's recent incidents.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListIncidents;
rpc!(ListIncidents, "list_incidents", Vec<IncidentInfo>);

/// Lists the node's supervisors, for one service or for all.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListSupervisors(pub(crate) Option<GroupName>);
rpc!(ListSupervisors, "list_supervisors", Vec<SupervisorInfo>);

/// Restarts a service. Returns the node and the instances that restart it.
#[derive(Serialize, Deserialize)]
pub(crate) struct RestartService(pub(crate) GroupName);
rpc!(RestartService, "restart_service", Vec<NodeId>);

/// Makes the node finish its events and hand over.
#[derive(Serialize, Deserialize)]
pub(crate) struct Drain;
rpc!(Drain, "drain", ());

/// Stops waiting for these nodes after a log truncation. Returns whether the node was waiting.
#[derive(Serialize, Deserialize)]
pub(crate) struct ContinueWithout(pub(crate) Vec<NodeId>);
rpc!(ContinueWithout, "continue_without", bool);

/// Tells the node that keys were erased. It replies once it has forgotten them.
#[derive(Serialize, Deserialize)]
pub(crate) struct ForgetErased;
rpc!(ForgetErased, "forget_erased", bool);

/// Finds the first of these offsets that the node can read.
#[derive(Serialize, Deserialize)]
pub(crate) struct FirstIntact {
    pub(crate) topic: TopicId,
    pub(crate) offsets: Vec<Range<Offset>>,
}
rpc!(FirstIntact, "first_intact", Option<Offset>);

impl Admin {
    /// Serves another admin. `None` if the RPC is unknown, or this node has stopped or is stuck.
    pub(crate) async fn serve(&self, request: &RpcRequest) -> Option<Bytes> {
        if let Some((DescribeNode(scope), reply)) = request.parse() {
            Some(reply.encode(&self.cluster().local_view(&scope).await.ok()?))
        } else if let Some((ListIncidents, reply)) = request.parse() {
            Some(reply.encode(&self.health().own_incidents()))
        } else if let Some((ListSupervisors(name), reply)) = request.parse() {
            Some(reply.encode(&self.services().own_supervisors(name.as_ref())))
        } else if let Some((RestartService(name), reply)) = request.parse() {
            Some(reply.encode(&self.control.restart_service(&name)))
        } else if let Some((Drain, reply)) = request.parse() {
            self.control.drain();
            Some(reply.encode(&()))
        } else if let Some((ContinueWithout(nodes), reply)) = request.parse() {
            Some(reply.encode(&self.control.continue_without(nodes).await.ok()?))
        } else if let Some((ForgetErased, reply)) = request.parse() {
            Some(reply.encode(&self.erasures().forget_erased().await))
        } else if let Some((FirstIntact { topic, offsets }, reply)) = request.parse() {
            Some(reply.encode(&self.topics().first_intact(topic, &offsets).await.ok()?))
        } else {
            Box::pin(self.cells().serve(request)).await
        }
    }
}
