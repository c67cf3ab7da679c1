// The settings of a client, from its options and the environment.

import { readFileSync } from "node:fs";
import { basename, parse } from "node:path";
import { type Logger, defaultLogger } from "./log.js";
import { type Duration, millis, monotonicMs } from "./time.js";

const VERSION = "0.1.0";
const CREDENTIAL_REREAD_MS = 1_000;

/** How a program reaches the cluster. The defaults suit `tidings serve` and `tidings up`. */
export interface ClientOptions {
  /** URLs of nodes or proxies, tried in order. Default: `TIDINGS_CLIENT__SERVER`, or `http://127.0.0.1:7270`. */
  server?: string | readonly string[] | undefined;
  /** A credential or token. Default: `TIDINGS_CLIENT__TOKEN`, `TIDINGS_CREDENTIAL` or `TIDINGS_CREDENTIAL_FILE`. */
  token?: string | undefined;
  /** A PEM file with the authorities for `https`. Default: `TIDINGS_CLIENT__CA_FILE`, or the list of Node.js. */
  caFile?: string | undefined;
  /** How long a call may take with all its repeats. Default: `TIDINGS_CLIENT__TIMEOUT`, or 10 s. */
  timeout?: Duration | undefined;
  /** The name of this program for operators. Default: the name of its main file, or for `index.js` of its package. */
  program?: string | undefined;
  /** Default: lines on standard error, as `TIDINGS_LOG__LEVEL` and `TIDINGS_LOG__FORMAT` say. */
  logger?: Logger | undefined;
}

export class Settings {
  /** Without a final slash. */
  readonly urls: string[];
  readonly ca: string | undefined;
  readonly timeoutMs: number;
  readonly program: string;
  readonly logger: Logger;
  readonly #credentialFile: string | undefined;
  #headers: Readonly<Record<string, string>>;
  #readAt = monotonicMs();

  constructor(options: ClientOptions) {
    const { env } = process;
    const server = options.server ?? (env.TIDINGS_CLIENT__SERVER || "http://127.0.0.1:7270");
    this.urls = String(server).split(",").map(checkedUrl);
    const caFile = options.caFile ?? env.TIDINGS_CLIENT__CA_FILE;
    this.ca = caFile ? readFileSync(caFile, "utf8") : undefined;
    this.timeoutMs = millis(options.timeout ?? (env.TIDINGS_CLIENT__TIMEOUT || "10s"));
    this.program = options.program ?? programName();
    this.logger = options.logger ?? defaultLogger();
    const token =
      options.token ?? (env.TIDINGS_CLIENT__TOKEN || env.TIDINGS_CREDENTIAL || undefined);
    this.#credentialFile = token === undefined ? env.TIDINGS_CREDENTIAL_FILE : undefined;
    this.#headers = this.#headersWith(
      this.#credentialFile ? readFileSync(this.#credentialFile, "utf8") : token,
    );
  }

  /** The headers of each request. The file of the credential is read again, so a rotation needs no restart. */
  headers(): Readonly<Record<string, string>> {
    if (this.#credentialFile && monotonicMs() - this.#readAt > CREDENTIAL_REREAD_MS) {
      this.#readAt = monotonicMs();
      try {
        const token = readFileSync(this.#credentialFile, "utf8");
        if (token) this.#headers = this.#headersWith(token);
      } catch (error) {
        this.logger.warn({ error: String(error) }, "keeping the previous credential");
      }
    }
    return this.#headers;
  }

  #headersWith(token: string | undefined): Record<string, string> {
    return {
      "content-type": "application/json",
      "user-agent": `${this.program.replace(/[^\w.-]/g, "_").slice(0, 64)} tidings-typescript/${VERSION}`,
      ...(token && { authorization: `Bearer ${token.trim()}` }),
    };
  }
}

/** Many programs have a main file with the same name, so their package or working directory tells them apart. */
function programName(): string {
  const { name } = parse(process.argv[1] ?? "node");
  if (!["index", "main", "app", "server"].includes(name)) return name;
  return basename(process.env.npm_package_name ?? process.cwd()) || name;
}

function checkedUrl(text: string): string {
  const url = text.trim().replace(/\/+$/, "");
  if (/^https?:\/\//.test(url) && URL.canParse(url)) return url;
  throw new TypeError(`the server "${text}" is no URL such as http://127.0.0.1:7270`);
}
