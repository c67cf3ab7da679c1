//! An author's mistake must not compile, and the compiler's message must say what to do.
//!
//! Each case is a small library that `rustc` checks against the crate that this test was built with. Only the telling
//! parts of a message are compared, so the tests do not depend on the version of the compiler.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

/// The items that all cases share. The event is not derived, so the cases need no other crate.
const SHARED: &str = r#"
use tidings::codec::{DecodeError, EncodeError};
use tidings::prelude::*;

struct Placed;

impl Event for Placed {
    type Reply = ();
    const TOPIC: &'static str = "orders";
    const TYPE: &'static str = "order.placed.v1";
    fn key(&self) -> impl std::fmt::Display { "" }
    fn encode(&self, _: &mut Vec<u8>) -> Result<(), EncodeError> { Ok(()) }
    fn decode(_: &[u8]) -> Result<Self, DecodeError> { Ok(Self) }
}

struct Cancel;

impl Request for Cancel {}

impl Event for Cancel {
    type Reply = bool;
    const TOPIC: &'static str = "orders";
    const TYPE: &'static str = "order.cancel.v1";
    fn key(&self) -> impl std::fmt::Display { "" }
    fn encode(&self, _: &mut Vec<u8>) -> Result<(), EncodeError> { Ok(()) }
    fn decode(_: &[u8]) -> Result<Self, DecodeError> { Ok(Self) }
}

struct Shop;
"#;

/// The library among those in the build folder that this test was built with: the newest that is no newer than the
/// test, and that has the feature `postgres`.
static LIBRARY: LazyLock<PathBuf> = LazyLock::new(|| {
    let modified = |path: &Path| path.metadata().and_then(|it| it.modified()).ok();
    let test = std::env::current_exe().expect("the test is a file");
    let files = test.with_file_name("").read_dir().expect("the test has a folder");
    let mut libraries: Vec<_> = files.flatten().map(|file| file.path()).collect();
    libraries.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with("libtidings-")
            && name.ends_with(".rlib")
            && modified(path) <= modified(&test)
    });
    libraries.sort_by_key(|path| modified(path));
    let fits = |path: &PathBuf| errors(path, "use tidings::cx::DbCx;").is_empty();
    libraries.into_iter().rfind(fits).expect("the library lies beside its test")
});

/// What the compiler says about this source. It is empty if the source compiles.
fn errors(library: &Path, source: &str) -> String {
    let folder = tempfile::tempdir().expect("a temporary folder can be made");
    let file = folder.path().join("case.rs");
    std::fs::write(&file, source).expect("the folder is writable");
    let output = Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()))
        .args(["--edition=2024", "--crate-type=lib", "--emit=metadata", "--cap-lints=allow"])
        .arg(format!("--out-dir={}", folder.path().display()))
        .arg(format!("--extern=tidings={}", library.display()))
        .arg(format!("-Ldependency={}", library.with_file_name("").display()))
        .arg(file)
        .output()
        .expect("rustc is installed");
    if output.status.success() {
        String::new()
    } else {
        String::from_utf8_lossy(&output.stderr).into_owned()
    }
}

/// A service `Shop` with one method, whose name is `run`.
struct Case {
    /// The implementation of `Stateful`, if any.
    traits: &'static str,
    /// The arguments after `&mut self`.
    arguments: &'static str,
    /// The statements before `Ok(())`.
    body: &'static str,
    plan: &'static str,
}

/// A service without a mistake.
const PLAIN: Case =
    Case { traits: "", arguments: "_: Placed, cx: &mut Cx", body: "", plan: "plan.on(Shop::run)" };
const STATEFUL: &str = "impl Stateful for Shop { type State = u8; }";

impl Case {
    fn source(&self) -> String {
        let Self { traits, arguments, body, plan } = self;
        format!(
            "{SHARED}\n{traits}\n\
             impl Shop {{\n    async fn run(&mut self, {arguments}) -> Handled {{\n        {body}\n        Ok(())\n    }}\n}}\n\
             fn plan(plan: Plan<Shop>) -> Plan<Shop> {{\n    {plan}\n}}\n"
        )
    }

    /// The source with a method that returns `Handled<reply>`, and ends with `Ok(value)`.
    fn returning(&self, reply: &str, value: &str) -> String {
        let source = self.source().replace("-> Handled {", &format!("-> Handled<{reply}> {{"));
        source.replace("        Ok(())\n", &format!("        Ok({value})\n"))
    }

    #[track_caller]
    fn compiles(&self) {
        assert_eq!(errors(&LIBRARY, &self.source()), "");
    }

    #[track_caller]
    fn fails_with(&self, parts: &[&str]) {
        assert_fails(&self.source(), parts);
    }
}

/// Asserts that the first error, which an author reads first, has all these parts.
#[track_caller]
fn assert_fails(source: &str, parts: &[&str]) {
    let errors = errors(&LIBRARY, source);
    let first = errors.split("\nerror").next().unwrap_or_default();
    for part in parts {
        assert!(first.contains(part), "the first error lacks {part:?}:\n{errors}\n{source}");
    }
}

#[test]
fn a_helper_takes_the_context_of_any_handler_of_single_events() {
    let body = "fn audit(cx: &mut Cx) { cx.emit(Placed) } audit(cx);";
    Case { body, ..PLAIN }.compiles();
    Case { traits: STATEFUL, arguments: "_: &mut u8, _: Timer, cx: &mut StateCx", body, ..PLAIN }
        .compiles();
    Case { arguments: "_: Placed, cx: &mut DbCx", body, ..PLAIN }.compiles();
}

#[test]
fn wrong_signatures_get_readable_errors() {
    Case { arguments: "_: Placed", ..PLAIN }
        .fails_with(&["this is not a handler", "a handler is `async fn name("]);
    Case { arguments: "_: Placed, _: &Cx", ..PLAIN }
        .fails_with(&["must be its context, not `&", "cx: &mut Cx"]);
    Case { arguments: "_: String, _: &mut Cx", ..PLAIN }
        .fails_with(&["`String` is not an event", "add `#[derive(Event)]`"]);
    Case { arguments: "_: Batch<Placed>, _: &mut Cx", ..PLAIN }
        .fails_with(&["cannot take", "&mut BatchCx"]);
    Case { plan: "plan.on_dead_letter(Shop::run)", ..PLAIN }
        .fails_with(&["expected to take 4 arguments"]);
    assert_fails(&PLAIN.source().replace("async fn run", "fn run"), &["is not a future"]);
    assert_fails(
        &PLAIN.source().replace("-> Handled", "-> Result<(), String>"),
        &["Result<_, Failure>", "Result<(), String>"],
    );
}

#[test]
fn an_option_does_not_hide_a_wrong_signature() {
    let plan = "plan.on(Shop::run.timeout(1.secs()).on_max_attempts(PauseKey))";
    Case { plan, ..PLAIN }.compiles();
    Case { arguments: "_: String, _: &mut Cx", plan, ..PLAIN }
        .fails_with(&["`String` is not an event"]);
}

#[test]
fn a_handler_returns_the_reply_of_its_request() {
    let cancel = Case { arguments: "_: Cancel, cx: &mut Cx", ..PLAIN };
    cancel.fails_with(&[
        "returns `Handled<()>`, but the reply to its event is `bool`",
        "without_reply()",
    ]);
    assert_fails(
        &cancel.returning("u8", "1"),
        &["returns `Handled<u8>`", "return `Handled<bool>`"],
    );
    assert_fails(&PLAIN.returning("u8", "1"), &["reply = Type"]);
    Case { plan: "plan.on(Shop::run.timeout(1.secs()).without_reply())", ..cancel }.compiles();

    let in_database = Case { arguments: "_: Cancel, cx: &mut DbCx", ..PLAIN };
    assert_eq!(errors(&LIBRARY, &in_database.returning("Ticket<bool>", "cx.ticket(1.secs())")), "");
    Case { arguments: "_: Batch<Cancel>, _: &mut BatchCx", ..PLAIN }
        .fails_with(&["the reply to each event is `bool`", "return `Handled<Vec<bool>>`"]);
}

#[test]
fn asks_and_answers_need_a_handler_with_state() {
    Case { body: r#"cx.ask("orders", Cancel, 1.secs());"#, ..PLAIN }
        .fails_with(&["cannot ask", "this needs `cx: &mut StateCx`"]);
    Case { arguments: "_: Answers<Cancel>, _: &mut Cx", ..PLAIN }
        .fails_with(&["must take the state of its key"]);
    Case {
        traits: STATEFUL,
        arguments: "_: &mut u8, _: Placed, cx: &mut StateCx",
        body: r#"cx.ask("orders", Placed, 1.secs());"#,
        ..PLAIN
    }
    .fails_with(&["`Placed` has no reply type", "reply = Type"]);
}

#[test]
fn timers_and_state_need_a_handler_with_state() {
    for body in [
        r#"cx.set_timer("unpaid", 1.secs());"#,
        r#"cx.cancel_timer("unpaid");"#,
        "cx.expire_in(1.secs());",
        "cx.cancel_expiry();",
        "cx.delete_state();",
    ] {
        Case { body, ..PLAIN }
            .fails_with(&["has no timers and no state", "this needs `cx: &mut StateCx`"]);
    }
    Case { body: r#"cx.map(Map::<u64, u64>::new("open"));"#, ..PLAIN }
        .fails_with(&["has no maps", "this needs `cx: &mut StateCx`"]);
    Case { traits: STATEFUL, arguments: "_: Placed, _: &mut StateCx", ..PLAIN }
        .fails_with(&["no state cannot take", "state: &mut State"]);
    Case { traits: STATEFUL, arguments: "_: Timer, _: &mut Cx", ..PLAIN }
        .fails_with(&["a handler of `Timer` must take the state of its key"]);
    Case { arguments: "_: &mut u8, _: Placed, _: &mut StateCx", ..PLAIN }
        .fails_with(&["add `impl Stateful for Shop"]);
    Case {
        traits: STATEFUL,
        arguments: "_: Placed, _: &FinalError, _: &mut StateCx",
        plan: "plan.on_dead_letter(Shop::run)",
        ..PLAIN
    }
    .fails_with(&["a reaction to a dead letter never has state"]);
}

#[test]
fn a_transaction_needs_a_database() {
    let body = r#"cx.db().batch_execute("select 1").await?;"#;
    let arguments = "_: Placed, cx: &mut DbCx";
    Case { arguments, body, ..PLAIN }.compiles();
    Case { body, ..PLAIN }.fails_with(&["has no database", "this needs `cx: &mut DbCx`"]);
    Case { traits: STATEFUL, arguments: "_: &mut u8, _: Placed, _: &mut DbCx", ..PLAIN }
        .fails_with(&["cannot take", "a handler with state takes `&mut StateCx`"]);
}

#[test]
fn an_option_needs_its_handler() {
    for plan in [
        "plan.timeout(1.secs()).on(Shop::run)",
        "plan.on(Shop::run).retry(Retry::exponential(1.secs()..=2.secs()))",
        "plan.on(Shop::run).wait_limit(1.secs())",
        "plan.on(Shop::run).on_max_attempts(PauseKey)",
        r#"plan.on(Shop::run).zone("Asia/Tokyo")"#,
    ] {
        Case { plan, ..PLAIN }
            .fails_with(&["an option belongs to a handler", "plan.on(Self::method.timeout("]);
    }
}

#[test]
fn ticks_and_zones_need_a_schedule() {
    let arguments = "_: Tick, _: &mut Cx";
    let plan = r#"plan.cron("daily", "@daily", Shop::run.timeout(1.secs()).zone("Asia/Tokyo"))"#;
    Case { arguments, plan, ..PLAIN }.compiles();
    Case { arguments, ..PLAIN }
        .fails_with(&["a handler of `Tick` needs a schedule", "add it with `.cron("]);
    for plan in
        [r#"plan.on(Shop::run.zone("Asia/Tokyo"))"#, r#"plan.cron("daily", "@daily", Shop::run)"#]
    {
        Case { plan, ..PLAIN }.fails_with(&["only a handler of `Tick` has a schedule and a zone"]);
    }
}

#[test]
fn only_events_can_be_emitted() {
    for arguments in
        ["it: AnyEvent, cx: &mut Cx", "it: Tick, cx: &mut Cx", "it: Timer, cx: &mut Cx"]
    {
        Case { arguments, body: "cx.emit(it);", plan: "plan", ..PLAIN }
            .fails_with(&["is not an event", "publish a `RawEvent`"]);
    }
}

#[test]
fn a_stateful_handler_without_its_context_gets_one_short_error() {
    let case = Case { traits: STATEFUL, arguments: "_: &mut u8, _: Placed", ..PLAIN };
    case.fails_with(&["state: &mut State, event: E, cx: &mut StateCx"]);
    let errors = errors(&LIBRARY, &case.source());
    assert!(errors.lines().count() < 40, "{errors}");
}
