//! The dependencies, the build, the setup and the settings for nodes in a project file.

use std::fs::File;

use crate::harness::*;
use crate::project::FILE;
use crate::verify::verify_in;

/// Like PostgreSQL, the database has a child in a session of its own. That child holds the file `lock`.
fn write_project(folder: &Folder, rest: &str) {
    folder.write_script(
        "database.sh",
        "echo start >>steps
        setsid flock lock sleep 300 &
        trap \"chaos kill -TERM -$!\" INT
        wait",
    );
    let project = format!(
        "nodes = 1
        build = 'cp database.sh database.new && mv database.new database'
        setup = 'echo $STEP >>steps'
        env = {{ STEP = 'setup' }}
        [dependencies.database]
        command = ['./database']
        ready = ['sh', '-c', '! flock --nonblock lock true']
        stop_signal = 'INT'
        {rest}"
    );
    folder.write(FILE, project);
}

#[test]
#[ignore = "acceptance"]
fn a_dependency_starts_first_stops_last_and_is_killed_with_its_children() {
    let cluster = Cluster::new(&[RELAXED]);
    write_project(&cluster.folder, "");
    cluster.up("").text();
    assert_contains(&cluster.command("scale database=2").error(), "only one instance");
    cluster.run("chaos kill database");
    File::open(cluster.folder.join("lock")).unwrap().try_lock().expect("the child has ended");
    cluster.run("chaos revive database");

    write_project(&cluster.folder, "[outbox.stock]\nurl = 'postgres://nobody@127.0.0.1:1/stock'");
    cluster.run("up");
    cluster.wait_for_text("bridge ls", "stock");
    let node = cluster.pid("n1");
    cluster.run("up");
    assert_eq!(cluster.pid("n1"), node, "its settings are the same");
    assert_eq!(text_of(cluster.folder.join("steps")), "start\nsetup\nstart\nsetup\nsetup\n");

    let last = cluster.list("down").pop().unwrap();
    assert_eq!([&last["instance"], &last["signal"]], ["database.1", "INT"]);
    cluster.folder.write(FILE, "setup = 'exit 3'");
    assert_contains(&cluster.command("up").error(), "the setup command `exit 3` ended with");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn verify_fails_for_a_broken_load_and_for_an_outbox_that_is_not_drained() {
        let folder = Folder::new();
        let rest = format!(
            "[services.welcome]
            command = [{:?}]
            consume = {{ welcome = ['users'] }}
            [outbox.stock]
            url = 'postgres://nobody@127.0.0.1:1/stock'",
            example("welcome")
        );
        write_project(&folder, &rest);
        let events = include_str!("../../services/welcome/verify.toml");
        folder.write("verify.toml", format!("load = 'exit 3'\n{events}"));
        let flags = format!("-o json project {FILE} --for 3s --fault kill-dependency:2s");
        assert_contains(
            &verify_in(&folder, &flags).error(),
            "really use the server of [outbox.stock]",
        );
        let report = verify_in(&folder, &flags).arg("--allow-external").exits_with(1).json();
        assert_eq!(report["faults"]["crash of database"], 1);
        for part in ["the load `exit 3` ended with", "the outbox stock was not drained"] {
            assert_contains(&report["program_failures"].to_string(), part);
        }
    }
}
