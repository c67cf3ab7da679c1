//! The way from the relay to its database, and the status that operators see when that way is broken.

use std::net::TcpListener;

use serde_json::json;
use tokio_postgres::error::SqlState;

use crate::harness::*;
use crate::outbox::shop::*;
use crate::postgres::{PgBouncer, Postgres, Session};

const PASSWORD: &str = "open-sesame";

fn assert_password_is_hidden(node: &Node) {
    let pages = ["/v1/status", "/v1/bridges", "/v1/supervisors", "/metrics", "/readyz?verbose"];
    for text in pages.map(|path| node.text(path)).into_iter().chain([node.log()]) {
        assert!(!text.contains(PASSWORD), "{text}");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn each_broken_database_is_a_problem_with_its_cause_and_holds_up_no_other() {
    let postgres = Postgres::started();
    let mut stopped = Postgres::started();
    stopped.crash();
    // The system accepts connections for this socket, and nothing answers them.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let [bare, taken] = ["bare", "taken"].map(|it| Session::open(&postgres.create_database(it)));
    taken.create_tables();
    taken.run(&(insert(90) + "insert into tidings.relay (name) values ('catalog')"));
    let login = format!("postgres:{PASSWORD}");
    let hanging =
        format!("postgres://{login}@{}/a?connect_timeout=1", silent.local_addr().unwrap());
    let broken = [
        ("down", stopped.url_of(&login, "postgres"), "refused"),
        ("hanging", hanging, "within"),
        ("bare", postgres.url_of(&login, "bare"), "tidings bridge outbox-sql"),
        ("taken", postgres.url_of(&login, "taken"), "outbox.catalog"),
    ];
    let tables: String = broken.iter().map(|(name, url, _)| table(name, url)).collect();
    let shop = Shop::at(&postgres.url(), postgres, &tables);

    shop.sql(&insert(1));
    shop.assert_published([1]);
    for (name, _, cause) in broken {
        wait_for_problem(&shop.node, name, cause);
    }
    shop.node.wait_for_text("status", "tidings bridge outbox-sql");
    assert_password_is_hidden(&shop.node);

    stopped.start();
    bare.create_tables();
    stopped.session().run(&insert(2));
    bare.run(&insert(2));
    shop.assert_published([1, 2, 2]);
    for name in ["shop", "down", "bare"] {
        becomes(PATIENCE, Vec::new(), || problems_of(&shop.node, name));
    }
    assert_eq!(taken.run("select data from tidings.outbox"), ["90"]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_relay_follows_a_failover_while_the_old_primary_hangs() {
    let old = Postgres::started();
    let new = old.standby();
    let [standby_first, primary_first] = [new.url_before(&old), old.url_before(&new)];
    let mut node = start_node(&table("shop", &standby_first));
    old.session().run(&insert(1));
    wait_for_events(&node, "t", 1);

    node.folder.write("tidings.toml", table("shop", &primary_first));
    node.start(serve(&node));
    old.session().run(&insert(2));
    wait_for_events(&node, "t", 2);
    old.hang();
    new.session().run("select pg_promote()");
    new.session().run(&insert(3));
    assert_eq!(numbers(&wait_for_events(&node, "t", 3)), [1, 2, 3]);
}

/// In this failure, the relay can connect and count, but it cannot move rows, as on a full disk.
#[test]
#[ignore = "needs PostgreSQL"]
fn rows_wait_during_a_pause_and_a_failure_and_the_lag_counts_them() {
    let shop = Shop::started();
    let wait_for = |field: &str, value| becomes(PATIENCE, value, || shop.bridge()[field].take());
    wait_for("lag", json!(0));
    shop.node.run("bridge pause shop");
    wait_for("state", json!("paused"));
    let relays =
        "select pid from pg_stat_activity where client_port > 0 and pid <> pg_backend_pid()";
    shop.wait_for_rows(relays, &[]);
    shop.sql(&insert_all(1..=30));

    shop.sql("alter table tidings.outbox_log add constraint is_broken check (false)");
    shop.node.run("bridge resume shop");
    wait_for_problem(&shop.node, "shop", "is_broken");
    wait_for("lag", json!(30));

    shop.sql("alter table tidings.outbox_log drop constraint is_broken");
    shop.assert_published(1..=30);
    wait_for("lag", json!(0));
    wait_for("copied", json!(30));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_relay_verifies_the_server_and_reads_a_new_password_from_its_file() {
    let postgres = Postgres::with_tls();
    let session = postgres.session();
    session.run(&format!("create user relay superuser password '{PASSWORD}'; {}", insert(1)));
    let plain = postgres.url_of(&format!("relay:{PASSWORD}"), "postgres");
    let verified = |roots: &str| format!("{plain}?sslmode=verify-full&sslrootcert={roots}");
    let by_address = verified(postgres.ca_file().to_str().unwrap());
    let by_name = by_address.replace("127.0.0.1", "localhost");
    let url_file = postgres.folder.write("url", by_name.replace(PASSWORD, "outdated"));
    let tables = [
        format!("[outbox.shop]\nurl_file = {url_file:?}\n"),
        table("plain", &format!("{plain}?sslmode=disable")),
        table("misnamed", &by_address),
        table("untrusted", &verified("system").replace("127.0.0.1", "localhost")),
    ];
    let node = start_node(&tables.concat());
    wait_for_problem(&node, "shop", "password authentication failed");
    wait_for_problem(&node, "plain", "no encryption");
    wait_for_problem(&node, "misnamed", "not valid for name");
    wait_for_problem(&node, "untrusted", "UnknownIssuer");

    postgres.folder.write("url", by_name + "\n");
    assert_eq!(numbers(&wait_for_events(&node, "t", 1)), [1]);
    assert_password_is_hidden(&node);
}

/// The relay also has to cope with the defaults that a database may give its sessions.
#[test]
#[ignore = "needs PostgreSQL"]
fn the_printed_grants_are_enough_and_let_a_service_only_insert_events() {
    let postgres = Postgres::started();
    let sql = tidings("bridge outbox-sql --service-role Web-Shop --relay-role relay").text();
    postgres.session().run(&format!(
        r#"drop schema tidings cascade;
        create user migrator; create user "Web-Shop"; create user relay;
        grant create on database postgres to migrator;
        alter user relay set default_transaction_isolation = serializable;
        alter user relay set timezone = 'Asia/Kathmandu';
        alter user relay set search_path = '';
        set role migrator; {sql} {sql}"#
    ));
    let service = Session::open(&postgres.url_of("Web-Shop", "postgres"));
    let settings = "retention = '1s'\ninbox_retention = '1h'";
    let shop = Shop::at(&postgres.url_of("relay", "postgres"), postgres, settings);

    service.run(&format!(
        "insert into tidings.inbox values ('g', 't', '', 'i', '2020-01-01') on conflict do nothing;
         update tidings.inbox set reply = '1' where id = 'i';
         select from tidings.relay; {INSERT_REFUSED} {}",
        insert(1)
    ));
    shop.assert_published([1]);
    shop.wait_for_rows(
        "select topic from tidings.outbox_log union all select topic from tidings.inbox",
        &["No Topic"],
    );
    for forbidden in
        ["table tidings.outbox_log", "delete from tidings.outbox", "delete from tidings.relay"]
    {
        let error = service.try_run(forbidden).unwrap_err();
        assert_eq!(error.code(), Some(&SqlState::INSUFFICIENT_PRIVILEGE));
    }
}

/// In its transaction mode, PgBouncer 1.18.0 gives each transaction any session. So two clients both get one session
/// lock, `LISTEN` hears nothing, and `query` of tokio-postgres 0.7.19 misses the statement that it has just prepared.
#[test]
#[ignore = "needs PostgreSQL and PgBouncer"]
fn behind_pgbouncer_the_relay_runs_beside_other_clients_and_keeps_no_session_state() {
    const SESSION_STATE: &str = "
        select name from pg_prepared_statements
        union all select pg_listening_channels()
        union all select locktype from pg_locks where locktype = 'advisory' and pid = pg_backend_pid()
        union all select name from pg_settings where source = 'session' and name not in ('application_name', 'client_encoding')";
    let postgres = Postgres::started();
    let pooler = PgBouncer::before(&postgres);
    let clients = [(); 3].map(|()| Session::open(&pooler.url()));
    let state_of_all_sessions = || {
        let states = clients.each_ref().map(|it| it.run(&format!("begin; {SESSION_STATE}")));
        clients.iter().for_each(|client| drop(client.run("commit")));
        states.concat()
    };
    let before = state_of_all_sessions();
    let session_id = || clients[0].number("select pg_backend_pid()");
    assert_ne!(session_id(), session_id());

    let shop = Shop::at(&pooler.url(), postgres, "");
    for (number, client) in (1..=30).zip(clients.iter().cycle()) {
        client.run(&insert(number));
        wait_until(PATIENCE, || client.run("table tidings.outbox").is_empty());
    }
    shop.assert_published(1..=30);
    assert_eq!(shop.bridge()["last_error"], json!(null));
    assert_eq!(state_of_all_sessions(), before);
}

/// `pg_dump` 15.20 and 18.6 restore the tables, then their rows, then their primary keys, and then their triggers.
#[test]
#[ignore = "needs PostgreSQL"]
fn the_relay_leaves_a_half_restored_dump_alone() {
    let postgres = Postgres::started();
    postgres.session().run(
        "alter table tidings.outbox_log drop constraint outbox_log_pkey; drop trigger renumber on tidings.outbox",
    );
    let shop = Shop::at(&postgres.url(), postgres, "");
    shop.sql(&insert(1));
    wait_for_problem(&shop.node, "shop", "lacks its primary key");
    assert_eq!(shop.sql("select count(*) from tidings.relay"), ["0"]);

    shop.sql("alter table tidings.outbox_log add primary key (position)");
    shop.assert_published([1]);
    wait_for_problem(&shop.node, "shop", "trigger renumber");
}

/// A test node empties the tables, so it must not take a database that a real service or cluster uses.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_test_node_refuses_a_database_that_is_in_use() {
    let postgres = Postgres::started();
    for (sql, reason) in [
        ("insert into tidings.inbox values ('mail', 't', '', '1')", "its inbox has rows"),
        ("insert into tidings.relay (name) values ('shop')", "belongs to [outbox.shop]"),
    ] {
        postgres.session().run(sql);
        let error = tidings("serve --test --outbox").arg(postgres.url()).error();
        assert!(error.contains(reason), "{error}");
    }
    assert_eq!(postgres.session().run("select id from tidings.inbox"), ["1"]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_refused_row_and_a_removed_relay_stay_problems_until_they_are_dealt_with() {
    let mut shop = Shop::started();
    shop.sql(INSERT_REFUSED);
    wait_for_events(&shop.node, REFUSED, 1);
    shop.restart_node();
    wait_for_problem(&shop.node, "shop", "has rejected 1 row");
    assert_contains(&problems_of(&shop.node, "shop").concat(), r#""severity":"error""#);
    shop.sql("delete from tidings.outbox_log");
    becomes(PATIENCE, Vec::new(), || problems_of(&shop.node, "shop"));

    let is_unread = |node: &Node| node.text("/v1/status").contains("No node reads the source");
    assert!(!is_unread(&shop.node));
    shop.node.folder.write("tidings.toml", "");
    shop.restart_node();
    becomes(PATIENCE, true, || is_unread(&shop.node));
    eventually(PATIENCE, || shop.node.command("service rm bridge.shop").try_text());
    becomes(PATIENCE, false, || is_unread(&shop.node));
}
