//! A backlog drains even if its open asks exceed their memory quota, and all their requests are behind it.

use tidings::api::{EraseRequest, ErasedKind};
use tidings::prelude::*;
use tidings::testkit::{TestNode, TestNodeBuilder};
use tidings_admin::NodeInternals;
use tidings_types::limits::ALL_ASKS_BYTES_MAX;
use tidings_types::name::GroupName;
use tokio::time::sleep;

/// An open ask keeps its propagated headers, so a few thousand padded transfers fill the quota.
const PADDING_BYTES: usize = 15_000;
const N_ACCOUNTS: u32 = 500;
const N_ROUNDS: u32 = 10;
const _: () = assert!((N_ACCOUNTS * N_ROUNDS) as usize * PADDING_BYTES > ALL_ASKS_BYTES_MAX / 2);

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "bank", type = "transfer.v1", key = payer)]
struct Transfer {
    payer: u32,
    service: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "bank", type = "credit.v1", key = payee, reply = bool)]
struct Credit {
    payee: u32,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Account {
    n_credits: u32,
    n_replies: u32,
}

struct Bank;

impl Service for Bank {
    const NAME: &'static str = "bank";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::transfer.cancellable())
            .on(Self::credit)
            .on(Self::credited)
            .propagate("padding")
    }
}

impl Stateful for Bank {
    type State = Account;
}

impl Bank {
    async fn transfer(&mut self, _: &mut Account, transfer: Transfer, cx: &mut StateCx) -> Handled {
        cx.ask(&transfer.service, Credit { payee: (transfer.payer + 1) % N_ACCOUNTS }, 1.hours());
        Ok(())
    }

    async fn credit(&mut self, account: &mut Account, _: Credit, _: &mut StateCx) -> Handled<bool> {
        account.n_credits += 1;
        Ok(true)
    }

    async fn credited(
        &mut self,
        account: &mut Account,
        answers: Answers<Credit>,
        _: &mut StateCx,
    ) -> Handled {
        account.n_replies += u32::from(answers.have_all_replied().await?);
        Ok(())
    }
}

struct Partner;

impl Service for Partner {
    const NAME: &'static str = "partner";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::credit.cancellable())
    }
}

impl Partner {
    async fn credit(&mut self, _: Credit, _: &mut Cx) -> Handled<bool> {
        Ok(true)
    }
}

fn name(service: &str) -> GroupName {
    GroupName::new(service).expect("the name is valid")
}

fn banks() -> TestNodeBuilder {
    TestNode::builder().service(|| Bank).service(|| Partner)
}

/// Lets the bank work off a backlog of transfers that ask this service. The partner stays paused.
async fn run_backlog(service: &str) -> TestNode {
    let node = banks().start().await;
    for paused in ["bank", "partner"] {
        node.wait_until_settled(paused).await;
        node.admin().groups().pause(&name(paused)).await.expect("the service exists");
    }
    for number in 0..N_ACCOUNTS * N_ROUNDS {
        let transfer = Transfer { payer: number % N_ACCOUNTS, service: service.to_owned() };
        node.publish(transfer.with_header("padding", "x".repeat(PADDING_BYTES))).await;
    }
    node.admin().groups().resume(&name("bank")).await.expect("the service exists");
    node.wait_until_settled("bank").await;
    node
}

async fn n_open_asks(node: &TestNode) -> u64 {
    let bank = node.admin().groups().get(&name("bank")).await.expect("the service exists");
    bank.keyed_state.expect("it is stateful").open_asks
}

async fn wait_for_all_answers(node: &TestNode) {
    for _ in 0..600 {
        if n_open_asks(node).await == 0 {
            return node.wait_until_settled("bank").await;
        }
        sleep(100.millis()).await;
    }
    panic!("{} asks stay open", n_open_asks(node).await);
}

mod slow {
    use super::*;
    use crate::cells::join_as_cells;

    /// Most payees are in the other cell, and each cell's asks exceed its quota.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn cells_that_ask_each_other_drain_their_backlogs() {
        let nodes = [TestNode::start(|| Bank).await, TestNode::start(|| Bank).await];
        let cell = join_as_cells(nodes.each_ref(), "bank").await;
        let owner = |key: u32| &nodes[usize::from(cell.partition_of(key.to_string().as_bytes()))];
        // The replies show that both cells run.
        for payee in [N_ACCOUNTS, N_ACCOUNTS + 1] {
            assert!(nodes[0].ask("bank", Credit { payee }).await);
        }
        for node in &nodes {
            node.admin().groups().pause(&name("bank")).await.unwrap();
        }
        for payer in (0..2 * N_ROUNDS).flat_map(|_| 0..N_ACCOUNTS) {
            let transfer = Transfer { payer, service: "bank".to_owned() };
            owner(payer).publish(transfer.with_header("padding", "x".repeat(PADDING_BYTES))).await;
        }
        for node in &nodes {
            node.admin().groups().resume(&name("bank")).await.unwrap();
        }
        for node in &nodes {
            node.wait_until_settled("bank").await;
            wait_for_all_answers(node).await;
        }
        for key in 0..N_ACCOUNTS {
            let expected = Account { n_credits: 2 * N_ROUNDS, n_replies: 2 * N_ROUNDS };
            assert_eq!(owner(key).state::<Bank>(key).await, Some(expected), "{key}");
        }
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_service_that_asks_itself_drains_its_backlog() {
        let node = run_backlog("bank").await;
        wait_for_all_answers(&node).await;
        for key in 0..N_ACCOUNTS {
            let expected = Account { n_credits: N_ROUNDS, n_replies: N_ROUNDS };
            assert_eq!(node.state::<Bank>(key).await, Some(expected), "{key}");
        }
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn spilled_asks_survive_a_crash_and_can_be_listed_cancelled_and_erased() {
        let node = banks().start_on(run_backlog("partner").await.crash().await).await;
        node.wait_until_settled("bank").await;
        let listed = node.admin().keyed_states().get(&name("bank"), "1", None, true).await.unwrap();
        assert_eq!(listed.asks.len(), N_ROUNDS as usize);

        let cancelled = node.publisher().cancel_key("bank", "1").await.unwrap();
        assert_eq!(cancelled.count, u64::from(N_ROUNDS));

        let keys = vec!["100".to_owned()];
        let mut request = EraseRequest {
            keys,
            topics: Some(vec!["*".to_owned()]),
            discard_unhandled: true,
            ..EraseRequest::default()
        };
        let erased = loop {
            let erased = node.admin().erasures().erase(request.clone(), None).await.unwrap();
            if erased.cursor.is_none() {
                break erased;
            }
            request.cursor = erased.cursor;
        };
        assert!(erased.found.iter().any(|it| it.kind == ErasedKind::Asks), "{erased:?}");

        node.admin().groups().resume(&name("partner")).await.unwrap();
        wait_for_all_answers(&node).await;
        assert_eq!(node.state::<Bank>(100).await, None);
        for (key, n_replies) in [(0, N_ROUNDS), (1, 0), (N_ACCOUNTS - 1, N_ROUNDS)] {
            assert_eq!(node.state::<Bank>(key).await.unwrap().n_replies, n_replies, "{key}");
        }
    }
}
