// A workflow that interprets a list of operations, with which the shared cases try every rule.

import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Fatal, StepFailed, type Workflow, event, run, service } from "tidings";
import { z } from "zod";

const NAME = process.env["TIDINGS_PROGRAM_VERSION"];

const Keyed = z.object({ key: z.string() });
const Text = Keyed.extend({ text: z.string() });
const Texts = z.array(z.string());
const inScripts = { topic: "scripts", key: "key" } as const;

const Run = event({
  ...inScripts,
  type: "script.run.v1",
  data: Keyed.extend({ ops: Texts, undo: Texts }),
  reply: Texts,
});
const Signal = event({ ...inScripts, type: "script.signal.v1", data: Text });
const Question = event({ ...inScripts, type: "script.question.v1", data: Text, reply: z.string() });
const Add = event({ ...inScripts, type: "script.add.v1", data: Keyed });
const Forget = event({ ...inScripts, type: "script.forget.v1", data: Keyed });
const Done = event({ topic: "results", type: "done.v1", key: "key", data: Text });

type Script = Workflow<typeof Run, typeof Signal | typeof Question, number>;

function note(id: string, step: string): string {
  appendFileSync("handled", JSON.stringify({ process: NAME, id, step }) + "\n");
  return step;
}

async function callApi(
  { key, signal }: Script,
  name: string,
  idempotencyKey: string,
): Promise<string> {
  note(key, `${name} #${idempotencyKey}`);
  while (existsSync(`hold-${key}-${name}`)) await sleep(5, null, { signal });
  if (existsSync(`down-${key}-${name}`)) throw new Error(`${name} is down`);
  if (existsSync(`refuse-${key}-${name}`)) throw new Fatal(`${name} is refused`);
  return name;
}

async function perform(wf: Script, op: string): Promise<string> {
  const { key } = wf;
  const [verb, name = "", argument = "", ...rest] = op.split(" ");
  switch (verb) {
    case "step":
      return wf.step(name, (idempotencyKey) => callApi(wf, name, idempotencyKey));
    case "added":
      return wf.step(name, (idempotencyKey) => callApi(wf, name, idempotencyKey), { added: true });
    case "big": {
      const expected = "".padEnd(Number(argument), name);
      const result = await wf.step(name, (idempotencyKey) => {
        note(key, `${name} #${idempotencyKey}`);
        return expected;
      });
      return result === expected ? String(result.length) : "corrupted";
    }
    case "sleep":
      await wf.sleep(name, Number(argument));
      return name;
    case "receive": {
      const signal = await wf.receive(name, [Signal, Question], {
        timeout: Number(argument) || undefined,
        where: rest.length === 0 ? undefined : ({ text }) => text === rest.join(" "),
      });
      if (signal?.type === Question.type) await wf.reply(signal, `re: ${signal.data.text}`);
      return signal?.data.text ?? "timeout";
    }
    case "add":
      return String(await wf.once(name, (cx) => (cx.state += 1)));
    case "emit":
      await wf.emit(name, Done, { key, text: name });
      return name;
    case "ask": {
      const ops = rest
        .join(" ")
        .split(";")
        .map((it) => it.trim())
        .filter(Boolean);
      return (await wf.ask(name, "scripts", Run, { key: argument, ops, undo: ["step undo"] })).join(
        ",",
      );
    }
    case "now":
      return note(key, String((await wf.now(name)).getTime()));
    case "uuid":
      return note(key, await wf.uuid(name));
    case "patched":
      return String(await wf.patched(name));
    case "both":
      await Promise.all([wf.sleep(name, "1h"), wf.sleep(argument, "1h")]);
      return name;
    case "fatal":
      throw new Fatal(op.slice("fatal ".length));
    default:
      throw new Fatal(`unknown operation: ${op}`);
  }
}

async function performAll(wf: Script, ops: string[], undo: string[]): Promise<string[]> {
  const outputs: string[] = [];
  for (const [index, op] of ops.entries()) {
    if (op === "continue")
      return wf.continueAsNew({ key: wf.key, ops: ops.slice(index + 1), undo });
    outputs.push(await perform(wf, op));
  }
  return outputs;
}

const scripts = service("scripts", { state: z.int(), initial: () => 0 })
  .workflow(Run, { receives: [Signal, Question] }, async ({ key, ops, undo }, wf) => {
    const deploy = `deploy-${key}`;
    if (existsSync(deploy)) ops = Texts.parse(JSON.parse(readFileSync(deploy, "utf8")));
    try {
      return await performAll(wf, ops, undo);
    } catch (error) {
      if (error instanceof StepFailed) await performAll(wf, undo, undo);
      throw error;
    }
  })
  .on(Add, (_, cx) => {
    cx.state += 100;
  })
  .on(Forget, (_, cx) => cx.deleteState());

await run(scripts);
