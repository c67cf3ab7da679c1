//! A quiet cluster archives and compacts a topic by itself, and a node that was down gets the result.

mod slow {
    use std::fs;

    use serde_json::{Value, json};
    use tidings_types::seam::{Rng, SplitMix};

    use crate::harness::{Cli, Cluster, NODES, RELAXED, eventually, number, secs, wait_until};

    const N_KEYS: usize = 300;
    const N_VERSIONS: u64 = 100;

    #[test]
    #[ignore = "slow"]
    fn hundred_versions_take_little_more_space_than_the_newest() {
        let cluster = Cluster::started(&[RELAXED, ("TIDINGS_RETENTION__ARCHIVE_AFTER", "1s")]);
        for words in [
            "topic create prices",
            "topic create newest",
            "topic set prices --compact",
            "chaos kill n3",
        ] {
            cluster.run(words);
        }
        let publish =
            |topic, version| eventually(secs(60), || cluster.publish_all(topic, prices(version)));
        publish("newest", N_VERSIONS);
        (1..=N_VERSIONS).for_each(|version| publish("prices", version));

        let bytes = |topic| number(&cluster.run(&format!("topic show {topic}"))["bytes"]);
        wait_until(secs(120), || bytes("prices") <= bytes("newest") * 22 / 10);
        cluster.run("up");
        for node in NODES {
            let expected = bytes("newest") * 3 / 2..=bytes("newest") * 32 / 10;
            wait_until(secs(120), || expected.contains(&archive_bytes(&cluster, node)));
            let events = eventually(secs(60), || cluster.at(&[node]).try_events("prices"));
            let newest = events.iter().filter(|event| event["data"]["version"] == N_VERSIONS);
            assert_eq!(newest.count(), N_KEYS, "{node}");
        }
    }

    fn prices(version: u64) -> Vec<Value> {
        let mut rng = SplitMix::new(version);
        let price = |key| {
            let data = json!({"version": version, "cents": ([(); 8].map(|()| rng.below(100_000)))});
            json!({"id": format!("{key}-{version}"), "type": "price.set.v1", "key": format!("sku-{key}"), "data": data})
        };
        (0..N_KEYS).map(price).collect()
    }

    fn archive_bytes(cluster: &Cluster, node: &str) -> u64 {
        let files = fs::read_dir(cluster.file(node, "data/archive")).into_iter().flatten();
        files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
    }
}
