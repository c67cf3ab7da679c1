//! The parts of advice that depend on the language of a service.

use tidings_api::{InstanceInfo, Language, NodeWorkersInfo, ServiceInfo};

/// The phrases for one kind of program. All but `scale` name a setting, and follow the word "with".
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Advice {
    pub(super) workers: &'static str,
    /// How to run the service in more processes, as an imperative.
    pub(super) scale: &'static str,
    pub(super) limit: &'static str,
    pub(super) tenant_limit: &'static str,
    pub(super) ignore: &'static str,
}

/// For a service that does not run, or that runs in programs of several kinds.
const NEUTRAL: Advice = Advice {
    workers: "its `workers` option",
    scale: "start more instances (in a project: `tidings scale`)",
    limit: "its `limit` option",
    tenant_limit: "its limit per key prefix",
    ignore: "its `ignore` option",
};

const RUST: Advice = Advice {
    workers: "`Plan::workers`",
    limit: "`Plan::limit`",
    tenant_limit: "`Plan::limit_per_key_prefix`",
    ignore: "`Plan::ignore`",
    ..NEUTRAL
};

const RUST_IN_NODE: Advice = Advice { scale: "run the service on more nodes", ..RUST };

const PYTHON: Advice = Advice {
    workers: "`Service(workers=…)`",
    limit: "`Service(limit=…)`",
    tenant_limit: "`Service(limit_per_key_prefix=…)`",
    ignore: "`Service(ignore=…)`",
    ..NEUTRAL
};

const TYPESCRIPT: Advice = Advice {
    workers: "`service(name, { workers })`",
    limit: "`service(name, { limit })`",
    tenant_limit: "`service(name, { limitPerKeyPrefix })`",
    ignore: "`service(name, { ignore })`",
    ..NEUTRAL
};

const HTTP: Advice = Advice {
    workers: "more concurrent lease requests or a higher `plan.workers`",
    limit: "`plan.limit`",
    tenant_limit: "`plan.limit_per_key_prefix`",
    ignore: "`plan.ignore`",
    ..NEUTRAL
};

impl Advice {
    /// The advice that fits all nodes and instances that run a group.
    pub(super) fn of(group: &ServiceInfo, instances: &[InstanceInfo]) -> &'static Self {
        let of_place = |place: &NodeWorkersInfo| {
            if place.version.is_none() {
                return Some(&RUST_IN_NODE);
            }
            match instances.iter().find(|instance| instance.id == place.node)?.language {
                Language::Rust => Some(&RUST),
                Language::Python => Some(&PYTHON),
                Language::TypeScript => Some(&TYPESCRIPT),
                Language::Http => Some(&HTTP),
                // The instance has not reported to this leader yet.
                Language::Other(_) => None,
            }
        };
        let mut all = group.workers_by_node.iter().filter_map(of_place);
        let first = all.next().unwrap_or(&NEUTRAL);
        if all.all(|advice| advice == first) { first } else { &NEUTRAL }
    }
}
