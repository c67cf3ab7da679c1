//! An outbox of the configuration, with the status that operators see.

use std::sync::Arc;

use tidings::postgres::Connector;
use tidings_actors::status::bridge::{BridgeStatus, bridge_group};
use tidings_actors::status::flushes::Flushes;
use tidings_api::{BridgeDirection, BridgeInfo};
use tidings_config::config::OutboxConfig;
use tidings_config::text_file;
use tidings_types::credential::{Forbidden, TopicPattern};
use tidings_types::name::{GroupName, TopicName};

const CHECKED: &str = "the configuration was checked";

#[derive(Debug)]
pub(super) struct Outbox {
    pub(super) name: String,
    pub(super) config: OutboxConfig,
    /// Names the relay in lists of services.
    pub(super) group: GroupName,
    /// Names its position in the log.
    pub(super) source: String,
    /// The topic for the reports about rows that cannot become events.
    pub(super) refused_topic: TopicName,
    pub(super) status: Arc<BridgeStatus>,
    pub(super) flushes: Arc<Flushes>,
    topics: Vec<TopicPattern>,
}

impl Outbox {
    pub(super) fn new(name: &str, config: OutboxConfig) -> Result<Self, String> {
        let group = GroupName::new(bridge_group(name)).expect(CHECKED);
        let info = BridgeInfo {
            name: name.to_owned(),
            direction: BridgeDirection::In,
            url: format!("postgres://{}", connector(&config)?.address()),
            remote: "tidings.outbox".to_owned(),
            topics: config.topics.clone(),
            ..BridgeInfo::default()
        };
        let flushes = Arc::<Flushes>::default();
        Ok(Self {
            name: name.to_owned(),
            source: format!("outbox.{name}"),
            refused_topic: TopicName::new(format!("{group}.refused")).expect(CHECKED),
            status: Arc::new(BridgeStatus::of_outbox(info, Arc::clone(&flushes))),
            flushes,
            topics: config.topics.iter().map(|it| it.parse().expect(CHECKED)).collect(),
            group,
            config,
        })
    }

    /// Whether the settings name this very topic, so that an operator has chosen it.
    pub(super) fn names_topic(&self, topic: &TopicName) -> bool {
        self.topics.iter().any(|pattern| pattern.as_str() == topic.as_str())
    }

    /// The topic that a row names, or the reason why rows may not name it.
    pub(super) fn topic(&self, name: &str) -> Result<TopicName, String> {
        let topic = TopicName::new(name).map_err(|error| error.to_string())?;
        Forbidden::check_public(&topic).map_err(|error| error.to_string())?;
        if !self.topics.iter().any(|pattern| pattern.matches(&topic)) {
            let table = &self.source;
            let allowed = self.config.topics.join(", ");
            return Err(format!("topic {topic} is not among the topics of [{table}]: {allowed}"));
        }
        Ok(topic)
    }
}

/// Reads the URL anew, so that a changed password needs no restart.
pub(super) fn connector(config: &OutboxConfig) -> Result<Connector, String> {
    let url = match config.url.expose() {
        "" => text_file::read(&config.url_file)
            .map_err(|error| format!("reading {}: {error}", config.url_file.display()))?,
        url => url.to_owned(),
    };
    Connector::new(url.trim()).map_err(|error| error.to_string())
}
