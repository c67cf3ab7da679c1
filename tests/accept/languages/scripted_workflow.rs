//! A workflow that interprets a list of operations, with which `workflows.rs` tries every rule.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use tidings::prelude::*;

use super::{Done, note};

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "scripts", type = "script.run.v1", key = key, reply = Vec<String>)]
struct Run {
    key: String,
    ops: Vec<String>,
    undo: Vec<String>,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "scripts", type = "script.signal.v1", key = key)]
struct Signal {
    key: String,
    text: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "scripts", type = "script.question.v1", key = key, reply = String)]
struct Question {
    key: String,
    text: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "scripts", type = "script.add.v1", key = key)]
struct Add {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "scripts", type = "script.forget.v1", key = key)]
struct Forget {
    key: String,
}

pub(super) fn add_to(node: Node) -> Node {
    node.service(|| Scripts)
}

struct Scripts;

impl Service for Scripts {
    const NAME: &'static str = "scripts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workflow(Self::run.receives::<Signal>().receives::<Question>())
            .on(Self::add)
            .on(Self::forget)
    }
}

impl Stateful for Scripts {
    type State = i64;
}

impl Scripts {
    async fn run(&mut self, mut run: Run, wf: &mut Workflow) -> Handled<Vec<String>> {
        if let Ok(deployed) = fs::read(format!("deploy-{}", run.key)) {
            run.ops = serde_json::from_slice(&deployed)?;
        }
        let outputs = execute_all(&run.ops, &run, wf).await;
        if outputs.as_ref().is_err_and(|failure| failure.step_failed().is_some()) {
            execute_all(&run.undo, &run, wf).await?;
        }
        outputs
    }

    async fn add(&mut self, state: &mut i64, _: Add, _: &mut Cx) -> Handled {
        *state += 100;
        Ok(())
    }

    async fn forget(&mut self, _: &mut i64, _: Forget, cx: &mut StateCx) -> Handled {
        cx.delete_state();
        Ok(())
    }
}

async fn execute_all(mut ops: &[String], run: &Run, wf: &mut Workflow) -> Handled<Vec<String>> {
    let mut outputs = Vec::new();
    while let Some(op) = ops.split_off_first() {
        if op == "continue" {
            let next = Run { key: run.key.clone(), ops: ops.to_vec(), undo: run.undo.clone() };
            return wf.continue_as_new(next).await;
        }
        outputs.push(execute(op, &run.key, wf).await?);
    }
    Ok(outputs)
}

async fn execute(op: &str, key: &str, wf: &mut Workflow) -> Handled<String> {
    let words: Vec<_> = op.split(' ').collect();
    let noted = |output: String| {
        note(key, &output);
        output
    };
    Ok(match *words {
        ["step", name] => wf.step(name, |step_key| call(key, name, step_key)).await?,
        ["added", name] => wf.step(name, |step_key| call(key, name, step_key)).added().await?,
        ["big", name, n_chars] => {
            let text: String = name.chars().cycle().take(n_chars.parse()?).collect();
            let step = wf.step(name, |step_key| async {
                call(key, name, step_key).await.map(|_| text.clone())
            });
            if step.await? == text { text.len().to_string() } else { "corrupted".to_owned() }
        }
        ["sleep", name, ms] => {
            wf.sleep(name, ms.parse::<u64>()?.millis()).await?;
            name.to_owned()
        }
        ["receive", name, ms] => receive(name, ms.parse()?, None, wf).await?,
        ["receive", name, ms, text] => receive(name, ms.parse()?, Some(text), wf).await?,
        ["add", name] => {
            let adding = wf.once(name, |cx| {
                let state = cx.state::<Scripts>()?;
                *state += 1;
                Ok(*state)
            });
            adding.await?.to_string()
        }
        ["emit", name] => {
            wf.emit(name, Done { key: key.to_owned(), text: name.to_owned() });
            name.to_owned()
        }
        ["ask", name, child, ref rest @ ..] => {
            let ops = rest.join(" ").split(';').map(str::to_owned).collect();
            let child = Run { key: child.to_owned(), ops, undo: vec!["step undo".to_owned()] };
            wf.ask(name, "scripts", child).await?.join(",")
        }
        ["now", name] => {
            let since_1970 = wf.now(name).await?.duration_since(SystemTime::UNIX_EPOCH)?;
            noted(since_1970.as_millis().to_string())
        }
        ["uuid", name] => noted(wf.uuid(name).await?.to_string()),
        ["patched", name] => wf.patched(name).await?.to_string(),
        ["fatal", text] => return Err(Failure::fatal(text)),
        _ => return Err(Failure::fatal(format!("unknown operation {op:?}"))),
    })
}

async fn call(key: &str, name: &str, step_key: String) -> Handled<String> {
    note(key, &format!("{name} #{step_key}"));
    let has_flag = |flag: &str| Path::new(&format!("{flag}-{key}-{name}")).exists();
    while has_flag("hold") {
        tokio::time::sleep(5.millis()).await;
    }
    if has_flag("down") {
        return Err(Failure::retryable(format!("{name} is down")));
    }
    if has_flag("refuse") {
        return Err(Failure::fatal(format!("{name} is refused")));
    }
    Ok(name.to_owned())
}

async fn receive(name: &str, ms: u64, wanted: Option<&str>, wf: &mut Workflow) -> Handled<String> {
    let mut receive = wf.receive::<Either<Signal, Question>>(name);
    if let Some(wanted) = wanted {
        receive = receive.filter(move |received| match received {
            Either::Left(signal) => signal.text == wanted,
            Either::Right(question) => question.text == wanted,
        });
    }
    let received =
        if ms == 0 { Some(receive.await?) } else { receive.timeout(ms.millis()).await? };
    Ok(match received {
        None => "timeout".to_owned(),
        Some(Either::Left(signal)) => signal.event.text,
        Some(Either::Right(question)) => {
            wf.reply(&question, format!("re: {}", question.text));
            question.event.text
        }
    })
}
