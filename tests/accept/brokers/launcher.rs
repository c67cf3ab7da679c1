//! Starts cells, and the bridges of a project, with `tidings up`.

use std::fs;

use serde_json::Value;

use crate::brokers::route::{PATIENCE, bridge};
use crate::brokers::server::{Broker, Kind, new_place};
use crate::harness::*;

/// Stops all cells at the end of a test. A [`Cluster`] kills only processes that need no `--cell`.
struct Down<'a>(&'a Cluster);

impl Drop for Down<'_> {
    fn drop(&mut self) {
        let _ = self.0.try_run("down");
    }
}

/// The cell of each process that runs.
fn running(cells: &Cluster, names: &str) -> Vec<u64> {
    let rows = cells.list(&format!("ps {names}"));
    rows.iter().filter(|row| row["pid"].is_number()).map(|row| number(&row["cell"])).collect()
}

/// Only `up` needs the password, and it restarts the nodes when the password has changed.
#[test]
#[ignore = "broker"]
fn a_bridge_of_a_project_takes_its_password_from_a_variable_or_a_file() {
    let (broker, tls) = Broker::protected(Kind::Nats);
    let place = new_place();
    broker.fill(&place, 1);
    let cluster = Cluster::new(&[RELAXED]);
    let table = |name: &str, password: &str| {
        let table = bridge(name, &tls.url, "read", &place, name);
        format!("{table}{}password = {password:?}\n", tls.settings)
    };
    let tables = [table("one", "${env:BROKER_PASSWORD}"), table("two", "${file:password}")];
    cluster.folder.write("tidings.project.toml", format!("nodes = 1\n{}", tables.concat()));
    cluster.folder.write("password", "guest\n");
    assert_contains(&cluster.up("").error(), "the variable BROKER_PASSWORD is not set");

    cluster.up("").env("BROKER_PASSWORD", "wrong").text();
    cluster.wait_for_text("bridge show one", "authorization violation");
    cluster.command("up").env("BROKER_PASSWORD", "guest").text();
    cluster.printed("ps");
    for topic in ["one", "two"] {
        let tail = format!("tail {topic} --from start --no-follow");
        wait_until(PATIENCE, || cluster.try_list(&tail).is_ok_and(|events| events.len() == 1));
    }
}

/// `up`, `ps` and `down` cover all cells, other commands reach exactly one, and a later `up` needs no flags.
#[test]
#[ignore = "broker"]
fn cells_start_and_stop_together_and_keep_their_founders() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let cells = Cluster::new(&[RELAXED]);
    let _down = Down(&cells);
    let up = format!("up --port 0 -n 1 --broker {}", broker.url);
    assert_contains(&cells.command(&format!("{up} --cells 3")).error(), "topics");
    let up = format!("{up} --cells 2 --topics t={}", new_place());
    assert_contains(&cells.command(&up).exits_with(0).stderr, "tidings cell ls");
    assert_eq!(running(&cells, ""), [1, 2]);
    assert_contains(&cells.command("up --cells 1").exits_with(2).stderr, "has 2 cells");
    let other_founders = "up --cells 3 --founders 3";
    assert_contains(&cells.command(other_founders).exits_with(2).stderr, "has 2 founders");
    for words in ["status", "chaos kill n1"] {
        assert_contains(&cells.command(words).exits_with(2).stderr, "--cell 1");
        assert_contains(&cells.command(&format!("{words} --cell 3")).error(), "no cell 3");
    }

    cells.run("chaos kill n1 --cell 2");
    assert_eq!(running(&cells, ""), [1]);
    cells.wait_for_text("ps", "tidings chaos revive n1 --cell 2");
    assert_eq!(cells.list("down").len(), 2);
    assert_eq!(cells.n_running(), 0);

    cells.run("up");
    cells.wait_for_text("status --cell 2", "cell 2");
    cells.run("topic create t --cell 1");
    for key in 0..12 {
        cells.run(&format!("publish t 1 --type a.v1 --key {key} --cell 1"));
    }
    cells.wait_for_text("-o jsonl tail t --from start --no-follow --cell 2", "a.v1");
}

/// The commands come from the output of `up`. The instance keeps running while its nodes restart.
#[test]
#[ignore = "broker"]
fn a_running_cluster_becomes_the_first_cell_and_gets_a_second_one() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let cells = Cluster::new(&[RELAXED]);
    let _down = Down(&cells);
    let program = example("welcome");
    let project = format!(
        "[services.welcome]\ncommand = [{program:?}]\nconsume = {{ welcome = [\"users\"] }}"
    );
    cells.folder.write("tidings.project.toml", project);
    cells.up("-n 3").text();
    cells.run("topic create t");
    cells.publish(1).unwrap();
    let instance = || cells.list("ps welcome")[0]["pid"].clone();
    let first_instance = instance();

    let up = format!("up --broker {} --topics users", broker.url);
    let two_founders = format!("{up} --cells 2 --founders 2");
    assert_contains(&cells.command(&two_founders).exits_with(2).stderr, "has 1 founder");
    let told = cells.command(&format!("{up} --cells 1")).exits_with(0).stderr;
    assert_eq!(told.matches("as a node of cell 1").count(), 3, "{told}");
    assert_contains(&told, "tidings up --cells 2");
    assert_eq!(cells.events("t").len(), 1);
    assert_eq!(instance(), first_instance);

    let told = cells.command("up --cells 2 --port 0").exits_with(0).stderr;
    assert!(!told.contains("restarting"), "{told}");
    assert_eq!(running(&cells, ""), [1, 1, 1, 1, 2, 2, 2, 2]);
    let words = line_after(&told, "cell 2 has no partitions yet: tidings ");
    eventually(PATIENCE, || cells.try_run(&format!("{words} --dry-run")));
    cells.run(words);
    assert_eq!(
        cells.command("-o json status --cell 2").end().json()["cell"]["partitions"]
            .as_array()
            .unwrap()
            .len(),
        12
    );
    cells.run("down --wipe");
    assert!(!cells.folder.join(".tidings/cluster").exists());
}

/// The steps are those of the book.
#[test]
#[ignore = "broker"]
fn cells_of_up_are_restored_and_retired() {
    let broker = Broker::own(Kind::Nats, "");
    let cells = Cluster::new(&[RELAXED]);
    let _down = Down(&cells);
    let rename =
        |from: &str, to: &str| fs::rename(cells.folder.join(from), cells.folder.join(to)).unwrap();
    let n_events = |cell: u16| {
        let events = cells.try_list(&format!("tail t --from start --no-follow --cell {cell}"));
        events.map_or(0, |events| events.len())
    };
    cells.run(&format!(
        "up --port 0 -n 1 --cells 3 --founders 1 --broker {} --topics t",
        broker.url
    ));
    cells.run("backup one --cell 1");
    cells.run("backup two --cell 2");
    eventually(PATIENCE, || cells.try_run("cell move --to 2 --partitions 0-23"));
    cells.run("publish t 1 --type a.v1 --key k --cell 1");
    becomes(PATIENCE, 1, || n_events(2));

    assert_contains(&cells.command("cell retire 1").error(), "needs cell 1");
    eventually(PATIENCE, || cells.try_run("cell retire 3"));
    assert_eq!(running(&cells, ""), [1, 2]);
    cells.run("down --cell 3 --wipe");

    cells.run("down --cell 2");
    rename(".tidings/cluster/cell-2", "lost-2");
    let told = cells.printed("backup restore two --data .tidings/cluster/cell-2");
    assert_contains(&told, "As cell 2, it recovers the later events");
    assert!(!cells.command("up").exits_with(0).stderr.contains("no partitions yet"));
    becomes(PATIENCE, 1, || n_events(2));

    cells.run("down");
    rename(".tidings", "lost");
    cells.run("backup restore one --data .tidings");
    fs::create_dir(cells.folder.join(".tidings/cluster")).unwrap();
    rename("lost/cluster/cell-2", ".tidings/cluster/cell-2");
    cells.run("up --port 0 -n 1");
    assert_eq!(running(&cells, ""), [1, 2]);
    cells.run("publish t 2 --type a.v1 --key k --cell 1");
    becomes(PATIENCE, 2, || n_events(2));
}

/// The program has no client of a broker, and its node must not stay down.
#[test]
#[ignore = "broker"]
fn a_cluster_whose_program_cannot_be_a_cell_stays_as_it_was() {
    let cluster = Cluster::new(&[RELAXED]);
    through(cluster.up("-n 1 --"), &test_node("payment", cluster.folder.path())).text();
    let up = "up --cells 1 --broker nats://127.0.0.1:1 --topics orders";
    assert_contains(&cluster.command(up).error(), "n1 cannot run as a cell");
    assert!(cluster.is_ready("n1"));
    assert_eq!(cluster.list("ps")[0]["cell"], Value::Null);
}

/// Each cell has its own instances, although the file fixes their port. Dependencies and commands run once.
#[test]
#[ignore = "broker"]
fn a_project_runs_in_each_cell() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let cells = Cluster::new(&[RELAXED]);
    let _down = Down(&cells);
    let project = format!(
        r#"nodes = 1
        build = "echo build >> steps"
        setup = "echo setup >> steps"
        [dependencies.db]
        command = ["sleep", "600"]
        [services.welcome]
        command = [{:?}]
        consume = {{ welcome = ["users"] }}
        port = {}"#,
        example("welcome"),
        free_port()
    );
    cells.folder.write("tidings.project.toml", project);
    cells.folder.write("cells.toml", format!("[cell]\ntopics = [\"users={}\"]", new_place()));
    cells.run(&format!("up --port 0 --cells 2 --broker {} --config cells.toml", broker.url));
    assert_eq!(text_of(cells.folder.join("steps")), "build\nsetup\n");
    assert_eq!(running(&cells, "db"), [1]);
    cells.run("scale welcome=2 --cell 2");
    assert_eq!(running(&cells, "welcome"), [1, 2, 2]);
}
