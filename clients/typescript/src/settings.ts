import { readFileSync } from "node:fs";
import { ClaimlockError } from "./errors.js";
import { Credential } from "./transport/credential.js";

/** How the service is reached. */
export interface Settings {
  /** `http://host:port`, or `https://` for TLS; `http://127.0.0.1:7420` unless set. */
  endpoint?: string | undefined;
  /** Whose names these are; the credential's own, or `default`, unless set. */
  tenant?: string | undefined;
  /** A bearer token. */
  credential?: string | undefined;
  /** A file that holds it instead, such as a mounted secret. It is read again when it changes. */
  credentialFile?: string | undefined;
  /** A file with certificate authorities in PEM, instead of the ones that Node.js trusts. */
  caFile?: string | undefined;
  /** A file with the client's certificate in PEM, for mutual TLS. */
  clientCertFile?: string | undefined;
  /** A file with its key in PEM. */
  clientKeyFile?: string | undefined;
  /** How long a call may take, beside what it waits for, in milliseconds; 10 s unless set. */
  callTimeout?: number | undefined;
  /**
   * Sends calls over a stream that they share instead of each by itself: for hundreds of them in flight, at a fraction of the cost.
   * Off unless set.
   */
  pipeline?: boolean | undefined;
  /**
   * W3C `traceparent` sent along with every call, or a function that is asked for it. Not needed where `@opentelemetry/api` is
   * installed, whose active context is sent.
   */
  traceparent?: string | (() => string | undefined) | undefined;
}

/** Settings that were looked at. */
export interface CheckedSettings {
  readonly endpoint: URL;
  readonly tenant: string;
  readonly credential: Credential;
  readonly ca: Buffer | undefined;
  readonly clientCert: Buffer | undefined;
  readonly clientKey: Buffer | undefined;
  readonly callTimeout: number;
  readonly pipeline: boolean;
  readonly traceparent: () => string | undefined;
}

const ENDPOINT = "http://127.0.0.1:7420";
const CALL_TIMEOUT = 10_000;

/** Settings from the variables that all of Claimlock's clients read; those given go first. */
export function settingsFromEnv(given: Settings, env: NodeJS.ProcessEnv = process.env): Settings {
  const variable = (name: string) => env[`CLAIMLOCK_${name}`] || undefined;
  // The one that is given in code counts, whichever of the two forms the environment has.
  const isGiven = given.credential !== undefined || given.credentialFile !== undefined;
  return {
    endpoint: given.endpoint ?? variable("ENDPOINT"),
    tenant: given.tenant ?? variable("TENANT"),
    credential: isGiven ? given.credential : variable("CREDENTIAL"),
    credentialFile: isGiven ? given.credentialFile : variable("CREDENTIAL_FILE"),
    caFile: given.caFile ?? variable("CA_FILE"),
    clientCertFile: given.clientCertFile ?? variable("CLIENT_CERT_FILE"),
    clientKeyFile: given.clientKeyFile ?? variable("CLIENT_KEY_FILE"),
    callTimeout: given.callTimeout ?? duration(variable("CALL_TIMEOUT")),
    pipeline: given.pipeline,
    traceparent: given.traceparent,
  };
}

/** @throws ClaimlockError where no connection can be made from them. */
export function checked(settings: Settings): CheckedSettings {
  const { callTimeout = CALL_TIMEOUT, traceparent } = settings;
  if (!Number.isFinite(callTimeout) || callTimeout <= 0) {
    throw unusable(`callTimeout is ${callTimeout}: give it in milliseconds, more than 0`);
  }
  const [clientCert, clientKey] = [read(settings.clientCertFile), read(settings.clientKeyFile)];
  if ((clientCert === undefined) !== (clientKey === undefined)) {
    throw unusable("mutual TLS takes both clientCertFile and clientKeyFile: only one of them is set");
  }
  if (typeof traceparent === "string") {
    sendable("traceparent", traceparent);
  }
  return {
    endpoint: endpoint(settings.endpoint ?? ENDPOINT),
    tenant: settings.tenant ?? "",
    credential: credential(settings),
    ca: read(settings.caFile),
    clientCert,
    clientKey,
    callTimeout,
    pipeline: settings.pipeline ?? false,
    traceparent: typeof traceparent === "function" ? () => sendableFrom(traceparent) : () => traceparent,
  };
}

function credential({ credential, credentialFile }: Settings): Credential {
  if (credential !== undefined && credentialFile !== undefined) {
    throw unusable("a credential and a file that holds one are both set (CLAIMLOCK_CREDENTIAL_FILE): set one of them");
  }
  const value = credential ?? read(credentialFile)?.toString("utf8").trim();
  return new Credential(sendable("credential", value), credentialFile);
}

/** What a function gives, if it can be sent: no call is to fail for the sake of its trace. */
function sendableFrom(traceparent: () => string | undefined): string | undefined {
  try {
    return sendable("traceparent", traceparent());
  } catch {
    return undefined;
  }
}

function endpoint(text: string): URL {
  const url = URL.canParse(text) ? new URL(text) : undefined;
  const isBare = url !== undefined && url.pathname === "/" && url.search === "" && url.hash === "";
  if (url === undefined || !isBare || url.hostname === "" || !["http:", "https:"].includes(url.protocol)) {
    throw unusable(
      `${JSON.stringify(text)} is not an endpoint: write it like http://127.0.0.1:7420 or https://host:port`,
    );
  }
  return url;
}

function sendable(what: string, text: string | undefined): string | undefined {
  if (text !== undefined && !/^[\x20-\x7e]*$/.test(text)) {
    throw unusable(`the ${what} holds characters that cannot be sent, such as a line break`);
  }
  return text;
}

const UNITS: Record<string, number> = { ms: 1, s: 1000, m: 60_000 };

/** A duration as the service's own settings have it, or plain seconds. */
function duration(text: string | undefined): number | undefined {
  if (text === undefined) {
    return undefined;
  }
  const [, value, unit = "s"] = /^(\d+(?:\.\d+)?)(ms|s|m)?$/.exec(text) ?? [];
  const milliseconds = Number(value) * (UNITS[unit] ?? Number.NaN);
  if (!(milliseconds > 0)) {
    throw unusable(
      `CLAIMLOCK_CALL_TIMEOUT is ${JSON.stringify(text)}: give it in seconds, such as 2.5, or like 500ms or 10s`,
    );
  }
  return milliseconds;
}

function read(file: string | undefined): Buffer | undefined {
  if (file === undefined) {
    return undefined;
  }
  try {
    return readFileSync(file);
  } catch (cause) {
    throw unusable(`${file} cannot be read`, cause);
  }
}

function unusable(message: string, cause?: unknown): ClaimlockError {
  return new ClaimlockError("INVALID", message, { reason: "SETTINGS", nothingHappened: true, cause });
}
