//! Finds the copies at brokers, which an erasure cannot reach and therefore names.

use std::collections::BTreeSet;

use tidings_api::{BridgeDirection, BridgeInfo, BrokerCopyInfo};

use crate::cell_facts::is_link;

/// The places at brokers that these bridges connect with the topics.
///
/// The ingress topics of cells, topics at a broker and their dead letters all have bridges, too. The channels of cells are
/// named apart.
pub(super) fn copies_at_brokers(
    bridges: impl Iterator<Item = BridgeInfo>,
    topics: &BTreeSet<String>,
) -> Vec<BrokerCopyInfo> {
    let mut copies = Vec::<BrokerCopyInfo>::new();
    for bridge in bridges.filter(|it| has_broker(it) && !is_link(it)) {
        let BridgeInfo { topics: bridged, url, remote, direction, .. } = bridge;
        let Some(topic) = bridged.into_iter().find(|it| topics.contains(it)) else { continue };
        let is_source = direction == BridgeDirection::In;
        let is_same = |copy: &&mut BrokerCopyInfo| {
            copy.topic == topic && copy.url == url && copy.remote == remote
        };
        match copies.iter_mut().find(is_same) {
            Some(copy) => copy.is_source |= is_source,
            None => {
                copies.push(BrokerCopyInfo { topic, url, remote, is_source, ..Default::default() })
            }
        }
    }
    copies.sort_unstable();
    copies
}

/// Outboxes and webhooks are listed as bridges, too.
fn has_broker(bridge: &BridgeInfo) -> bool {
    let scheme = bridge.url.split_once("://").map(|(scheme, _)| scheme);
    matches!(scheme, Some("nats" | "tls" | "kafka" | "amqp" | "amqps"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two bridges can have one place. Webhooks, and the bridges of other topics, have no copies at a broker.
    #[test]
    fn each_place_of_the_selected_topics_is_named_once() {
        let bridge =
            |direction: BridgeDirection, url: &str, remote: &str, topic: &str| BridgeInfo {
                direction,
                url: url.to_owned(),
                remote: remote.to_owned(),
                topics: vec![topic.to_owned()],
                ..BridgeInfo::default()
            };
        let bridges = [
            bridge(BridgeDirection::Out, "nats://a:4222", "ORDERS", "orders"),
            bridge(BridgeDirection::In, "nats://a:4222", "ORDERS", "orders"),
            bridge(BridgeDirection::Out, "kafka://b:9092", "archive", "orders"),
            bridge(BridgeDirection::Out, "https://crm", "", "orders"),
            bridge(BridgeDirection::In, "nats://a:4222", "MAIL", "mail"),
        ];
        let copies = copies_at_brokers(bridges.into_iter(), &["orders".to_owned()].into());
        let places: Vec<_> = copies.iter().map(|it| (it.remote.as_str(), it.is_source)).collect();
        assert_eq!(places, [("archive", false), ("ORDERS", true)]);
    }
}
