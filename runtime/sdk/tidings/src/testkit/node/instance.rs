//! A service instance in a test.

use std::collections::BTreeSet;
use std::path::PathBuf;

use tidings_actors::instance::directory::DataDir;
use tidings_actors::instance::uplink::SecretSource;
use tidings_actors::instance::{InstanceOptions, Secret};
use tidings_actors::service::ServiceSpec;
use tidings_node::testkit::{TestInstanceCore, TestNetwork};
use tidings_types::credential::{Permissions, TopicPattern};
use tidings_types::name::GroupName;

use crate::error::{Error, Result};
use crate::publish::Publisher;

/// A credential for a [`TestCluster`](super::TestCluster), from
/// [`create_credential`](super::TestCluster::create_credential).
#[derive(Clone, Debug)]
pub struct TestCredential {
    pub(super) secret: Secret,
    data_dir: Option<PathBuf>,
}

impl TestCredential {
    pub(super) const fn new(secret: Secret) -> Self {
        Self { secret, data_dir: None }
    }

    /// Returns a credential whose instances use this data directory, as with the `node.data_dir` setting.
    #[must_use]
    pub fn with_data_dir(&self, data_dir: impl Into<PathBuf>) -> Self {
        Self { data_dir: Some(data_dir.into()), ..self.clone() }
    }
}

/// Parses permissions as `tidings credential create` takes them.
pub(super) fn permissions(consume: &[&str], publish: &[&str]) -> Permissions {
    let pattern =
        |text: &str| text.parse::<TopicPattern>().unwrap_or_else(|error| panic!("{text}: {error}"));
    let service = |text: &&str| {
        let (service, topics) =
            text.split_once('=').unwrap_or_else(|| panic!("{text} is not SERVICE=TOPIC,TOPIC"));
        let service = GroupName::new(service).unwrap_or_else(|error| panic!("{service}: {error}"));
        (service, topics.split(',').map(pattern).collect::<BTreeSet<_>>())
    };
    Permissions {
        consume: consume.iter().map(service).collect(),
        publish: publish.iter().copied().map(pattern).collect(),
        ..Permissions::default()
    }
}

/// A process without a log that runs services for a [`TestCluster`](super::TestCluster), from
/// [`start_instance`](super::TestCluster::start_instance).
#[derive(Debug)]
pub struct TestInstance {
    core: TestInstanceCore,
    publisher: Publisher,
}

impl TestInstance {
    pub(super) async fn start(
        network: &TestNetwork,
        credential: &TestCredential,
        services: Vec<ServiceSpec>,
    ) -> Result<Self> {
        let data = credential.data_dir.clone().map_or_else(DataDir::temporary, DataDir::Durable);
        let options = InstanceOptions::new(
            vec!["nodes".to_owned()],
            SecretSource::Value(credential.secret.clone()),
        );
        let core =
            TestInstanceCore::start(network, InstanceOptions { services, data, ..options }).await?;
        Ok(Self { publisher: Publisher::new(core.handle.process().clone(), "test"), core })
    }

    /// Its name, such as `i1`.
    pub fn name(&self) -> String {
        self.core.handle.id().to_string()
    }

    /// Returns a publisher with the instance's permissions.
    pub const fn publisher(&self) -> &Publisher {
        &self.publisher
    }

    /// Why `/readyz` fails; `None` if the instance is ready.
    pub fn not_ready(&self) -> Option<String> {
        self.core.handle.checks().into_iter().find(|check| !check.ok).map(|check| check.detail)
    }

    /// Cuts the instance off from the network until [`TestInstance::reconnect`].
    pub fn isolate(&self) {
        self.core.set_isolated(true);
    }

    /// Closes the instance's connections, as a failing proxy would, until [`TestInstance::reconnect`]. To the nodes
    /// this looks like a crash.
    pub fn disconnect(&self) {
        self.core.disconnect();
    }

    /// Reconnects an isolated instance.
    pub fn reconnect(&self) {
        self.core.set_isolated(false);
    }

    /// As [`Running::failed`](crate::node::Running::failed).
    pub async fn failed(&self) -> Error {
        Error::wait_for_fatal(&self.core.handle).await
    }

    /// Stops the instance like SIGTERM: its handlers finish, and other processes take over its work.
    pub async fn stop(self) {
        self.core.drain().await;
    }

    /// Stops the instance like SIGKILL.
    pub async fn crash(self) {
        self.core.crash().await;
    }
}
