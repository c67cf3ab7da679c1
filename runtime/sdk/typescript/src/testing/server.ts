// The process of `tidings serve --test`.

import { spawn } from "node:child_process";
import { createInterface } from "node:readline";
import { endsWithin } from "../time.js";

export const START_MS = 60_000;
const STOP_MS = 15_000;
const LOG_CHARS_MAX = 8_192;

export interface TestServer {
  url: string;
  stop(): Promise<void>;
}

/** The node ends when its standard input closes, so it does not outlive a test process that is killed. */
export async function startServer(binary: string, outbox: string | undefined): Promise<TestServer> {
  const variables = Object.entries(process.env).filter(([name]) => !name.startsWith("TIDINGS_"));
  const options = outbox === undefined ? [] : ["--outbox", outbox];
  const child = spawn(binary, ["serve", "--test", ...options], {
    env: Object.fromEntries(variables),
  });
  let log = "";
  child.stderr.on("data", (chunk) => (log = (log + chunk).slice(-LOG_CHARS_MAX)));
  const closed = new Promise((resolve) => child.on("close", resolve));
  const stop = async () => {
    child.stdin.destroy();
    if (!(await endsWithin(STOP_MS, closed))) child.kill("SIGKILL");
  };
  const firstLine = new Promise<string>((resolve, reject) => {
    createInterface(child.stdout).once("line", resolve);
    child.on("error", (cause) => {
      reject(
        new Error(`cannot run ${binary}; put tidings on the PATH, or set TIDINGS_BIN`, {
          cause,
        }),
      );
    });
    child.on("close", () => reject(new Error(`${binary} serve --test exited:\n${log}`)));
  });
  try {
    if (!(await endsWithin(START_MS, firstLine)))
      throw new Error(`the node is not ready after ${START_MS} ms:\n${log}`);
    return { url: JSON.parse(await firstLine).url, stop };
  } catch (error) {
    await stop();
    throw error;
  }
}
