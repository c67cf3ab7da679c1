// The settings of a client, from its options and the environment.

import { builtin, env, programName } from "#platform";
import { type Logger, defaultLogger } from "./log.js";
import { type Duration, millis, monotonicMs } from "./time.js";

export const VERSION = "0.1.0";
/** A file with a secret or with authorities is read again after this time. */
const REREAD_MS = 1_000;
/** For a test node, which ignores it. It keeps the client from sending another cluster's credential. */
export const TEST_TOKEN = "test";

/** How a program reaches the cluster. The defaults suit `tidings serve` and `tidings up`. */
export interface ClientOptions {
  /**
   * URLs of nodes or proxies, tried in order. A client that uses a node's own address also learns the other nodes' URLs.
   * Default: `TIDINGS_CLIENT__SERVER`, or `http://127.0.0.1:7270`.
   */
  server?: string | readonly string[] | undefined;
  /**
   * A credential or token, which must not be empty. Default: `TIDINGS_CLIENT__TOKEN`, `TIDINGS_CREDENTIAL` or
   * `TIDINGS_CREDENTIAL_FILE`.
   */
  token?: string | undefined;
  /**
   * A PEM file with the CA certificates for `https`. Default: `TIDINGS_CLIENT__CA_FILE`, or Node.js's built-in list.
   */
  caFile?: string | undefined;
  /** How long a call may take, including retries. Default: `TIDINGS_CLIENT__TIMEOUT`, or 10 s. */
  timeout?: Duration | undefined;
  /**
   * With `auto`, all requests share one WebSocket, unless a proxy or the runtime allows only plain HTTP. With `http`,
   * the client never tries a socket. Default: `TIDINGS_CLIENT__TRANSPORT`, or `auto`.
   */
  transport?: "auto" | "http" | undefined;
  /** This program's name, as shown to operators. Default: the main file's name, or the package name for `index.js`. */
  program?: string | undefined;
  /** Default: lines on standard error, configured by `TIDINGS_LOG__LEVEL` and `TIDINGS_LOG__FORMAT`. */
  logger?: Logger | undefined;
}

/** The options of a request that a rotation changes. */
export interface Access {
  readonly headers: Readonly<Record<string, string>>;
  /** The authorities in PEM, or `undefined` for the list of Node.js. */
  readonly ca: string | undefined;
}

export class Settings {
  /** Without a final slash. */
  readonly urls: string[];
  readonly timeoutMs: number;
  readonly transport: "auto" | "http";
  readonly program: string;
  readonly logger: Logger;
  readonly #caFile: RotatedFile | undefined;
  readonly #credentialFile: RotatedFile | undefined;
  #token: string | undefined;
  #access: Access;

  constructor(options: ClientOptions) {
    const server = options.server ?? (env.TIDINGS_CLIENT__SERVER || "http://127.0.0.1:7270");
    // URLs appear in errors and logs, so they must have no part that could hold a secret.
    if (/[@?#]/.test(String(server)))
      throw new TypeError(
        "the server's URL must have no user, password, query or fragment; pass a secret as the token",
      );
    this.urls = String(server).split(",").map(checkedUrl);
    this.timeoutMs = millis(options.timeout ?? (env.TIDINGS_CLIENT__TIMEOUT || "10s"));
    this.transport = checkedTransport(
      options.transport ?? (env.TIDINGS_CLIENT__TRANSPORT || "auto"),
    );
    this.program = options.program ?? programName();
    this.logger = options.logger ?? defaultLogger();
    const caFile = options.caFile ?? env.TIDINGS_CLIENT__CA_FILE;
    if (caFile)
      this.#caFile = new RotatedFile(caFile, this.logger, (text) => checkedPem(text, caFile));
    this.#token = tokenOf(options);
    if (this.#token === undefined) this.#credentialFile = credentialFile(this.logger);
    this.#access = { headers: this.#headersWith(this.#token), ca: undefined };
  }

  /** It is the same object until a file has changed. The files were read at most `maxAgeMs` ago. */
  access(maxAgeMs = REREAD_MS): Access {
    const token = this.#credentialFile?.text(maxAgeMs) ?? this.#token;
    const ca = this.#caFile?.text(maxAgeMs);
    if (token !== this.#token || ca !== this.#access.ca) {
      this.#token = token;
      this.#access = { headers: this.#headersWith(token), ca };
    }
    return this.#access;
  }

  #headersWith(token: string | undefined): Record<string, string> {
    return {
      "content-type": "application/json",
      "user-agent": `${this.program.replace(/[^\w.-]/g, "_").slice(0, 64)} tidings-typescript/${VERSION}`,
      ...(token && { authorization: `Bearer ${token}` }),
    };
  }
}

/** A file that may be replaced while the program runs. An empty or broken file keeps the last text. */
class RotatedFile {
  readonly #path: string;
  #text: string;
  #readAt = monotonicMs();
  #isBroken = false;

  constructor(
    path: string,
    private readonly logger: Logger,
    private readonly parse: (text: string) => string,
  ) {
    this.#path = builtin("node:path").resolve(path);
    this.#text = parse(builtin("node:fs").readFileSync(this.#path, "utf8"));
  }

  text(maxAgeMs: number): string {
    if (monotonicMs() - this.#readAt < maxAgeMs) return this.#text;
    this.#readAt = monotonicMs();
    try {
      const text = builtin("node:fs").readFileSync(this.#path, "utf8");
      if (text.trim()) this.#text = this.parse(text);
      this.#isBroken = false;
    } catch (error) {
      if (!this.#isBroken)
        this.logger.warn({ error: String(error) }, "keeping the previous content of a file");
      this.#isBroken = true;
    }
    return this.#text;
  }
}

function tokenOf(options: ClientOptions): string | undefined {
  for (const [source, text] of [
    ["the token", options.token],
    ["TIDINGS_CLIENT__TOKEN", env.TIDINGS_CLIENT__TOKEN],
    ["TIDINGS_CREDENTIAL", env.TIDINGS_CREDENTIAL],
  ] as const)
    if (typeof text === "string") return checkedToken(text, source);
  return undefined;
}

function credentialFile(logger: Logger): RotatedFile | undefined {
  const path = env.TIDINGS_CREDENTIAL_FILE;
  if (path === undefined) return undefined;
  // An error about the file would print its name.
  if (!path.trim() || path.startsWith("tidings:")) {
    const found = path.trim() ? "a secret" : "empty";
    throw new TypeError(`TIDINGS_CREDENTIAL_FILE is ${found}, but it must be a path`);
  }
  return new RotatedFile(path, logger, (text) => checkedToken(text, `the file ${path}`));
}

/** Node.js ignores a file that it cannot parse, and then blames the server's certificate. */
function checkedPem(text: string, path: string): string {
  if (/-----BEGIN [\w ]*CERTIFICATE-----/.test(text)) return text;
  throw new TypeError(`the file ${path} has no certificate; save it in the PEM format, as UTF-8`);
}

/** The errors of `fetch` quote an invalid header, so none may get that far. `trim` removes a byte order mark too. */
function checkedToken(text: string, source: string): string {
  const token = text.trim();
  if (!token)
    throw new TypeError(`${source} is empty; give it a secret, or leave it out if you need none`);
  if (token.includes("\0"))
    throw new TypeError(`${source} is not UTF-8, and may be UTF-16; save it as UTF-8`);
  if (!/^[ -~]+$/.test(token))
    throw new TypeError(`${source} must contain only the secret: one line of ASCII text`);
  return token;
}

function checkedTransport(text: string): "auto" | "http" {
  if (text === "auto" || text === "http") return text;
  throw new TypeError(`the transport "${text}" is neither "auto" nor "http"`);
}

function checkedUrl(text: string): string {
  const url = text.trim().replace(/\/+$/, "");
  if (/^https?:\/\//.test(url) && URL.canParse(url)) return url;
  throw new TypeError(`the server "${text}" is not a URL such as http://127.0.0.1:7270`);
}
