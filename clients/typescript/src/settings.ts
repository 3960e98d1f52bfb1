import { ClaimlockError } from "./errors.js";
import { Credential } from "./transport/credential.js";
import { TlsFiles } from "./transport/tls-files.js";
import { checkOptions } from "./util/check-options.js";
import { readTextFile } from "./util/text-file.js";

/** Client connection settings. */
export interface Settings {
  /**
   * `http://host:port`, or `https://host:port` for TLS, or a comma-separated list of such URLs with the same scheme.
   * Default: `http://127.0.0.1:7420`.
   */
  endpoint?: string | undefined;
  /** The tenant that owns the keys and locks. If it is unset or empty: the credential's tenant, or `default`. */
  tenant?: string | undefined;
  /** A bearer token. */
  credential?: string | undefined;
  /** A file containing the bearer token, such as a mounted secret. Reloaded when it changes. */
  credentialFile?: string | undefined;
  /** A PEM file of CA certificates to trust instead of Node's defaults. */
  caFile?: string | undefined;
  /** A PEM file with the client certificate, for mutual TLS. The PEM files are reread for each new connection. */
  clientCertFile?: string | undefined;
  /** A PEM file with the client's private key. */
  clientKeyFile?: string | undefined;
  /**
   * Allow a credential or TLS file with an `http://` endpoint that is not loopback, as in a service mesh that encrypts
   * the traffic. `CLAIMLOCK_INSECURE=true` also allows it. Default: false.
   */
  insecure?: boolean | undefined;
  /** The timeout of each call in milliseconds, in addition to any wait. Default: 10 s. */
  callTimeout?: number | undefined;
  /** Multiplex calls over shared streams, which uses far less CPU at high concurrency. Default: false. */
  pipeline?: boolean | undefined;
  /** Limit new claims and locks, and their retries, while the server is overloaded. Default: true. */
  loadShedding?: boolean | undefined;
  /**
   * A W3C `traceparent` to send with every call, or a function that returns one. Default: the active context of
   * `@opentelemetry/api`, if installed.
   */
  traceparent?: string | (() => string | undefined) | undefined;
}

/** Validated settings with defaults applied. */
export interface ResolvedSettings {
  readonly endpoints: readonly URL[];
  readonly tenant: string;
  /** Whether the tenant was given, even as empty. */
  readonly isTenantConfigured: boolean;
  /** The variables that are set, but were not read, and whose options are unset. */
  readonly ignoredVariables: readonly string[];
  readonly credential: Credential;
  /** Set if the endpoints use TLS. */
  readonly tls: TlsFiles | undefined;
  readonly callTimeout: number;
  readonly pipeline: boolean;
  readonly loadShedding: boolean;
  readonly traceparent: () => string | undefined;
}

const ENDPOINT = "http://127.0.0.1:7420";
const CALL_TIMEOUT = 10_000;
/** The settings that are meant for an encrypted connection, and their variables. */
const SECURITY_VARIABLES = [
  ["credential", "CLAIMLOCK_CREDENTIAL"],
  ["credentialFile", "CLAIMLOCK_CREDENTIAL_FILE"],
  ["caFile", "CLAIMLOCK_CA_FILE"],
  ["clientCertFile", "CLAIMLOCK_CLIENT_CERT_FILE"],
  ["clientKeyFile", "CLAIMLOCK_CLIENT_KEY_FILE"],
] as const;
/** A loopback or unspecified address, in the canonical form of `URL.hostname`. */
const LOCAL_HOST = /^(localhost|127(\.\d+){3}|0\.0\.0\.0|\[::1?\]|\[::ffff:7f[\da-f]{2}:[\da-f]+\])$/;

/** Reads the `CLAIMLOCK_*` variables common to all clients. */
export function settingsFromEnv(overrides: Settings, env: NodeJS.ProcessEnv = process.env): Settings {
  const variable = (name: string) => env[`CLAIMLOCK_${name}`] || undefined;
  // Either credential option overrides both credential variables.
  const hasCredential = overrides.credential !== undefined || overrides.credentialFile !== undefined;
  return {
    ...overrides,
    endpoint: overrides.endpoint ?? variable("ENDPOINT"),
    // An empty tenant counts as configured.
    tenant: overrides.tenant ?? env.CLAIMLOCK_TENANT,
    credential: hasCredential ? overrides.credential : variable("CREDENTIAL"),
    credentialFile: hasCredential ? overrides.credentialFile : variable("CREDENTIAL_FILE"),
    caFile: overrides.caFile ?? variable("CA_FILE"),
    clientCertFile: overrides.clientCertFile ?? variable("CLIENT_CERT_FILE"),
    clientKeyFile: overrides.clientKeyFile ?? variable("CLIENT_KEY_FILE"),
    callTimeout: overrides.callTimeout ?? duration(variable("CALL_TIMEOUT")),
    insecure: overrides.insecure,
    pipeline: overrides.pipeline,
    loadShedding: overrides.loadShedding,
    traceparent: overrides.traceparent,
  };
}

/** @throws ClaimlockError if the settings are invalid. */
export function resolveSettings(settings: Settings, env: NodeJS.ProcessEnv = process.env): ResolvedSettings {
  checkOptions("client", settings, Object.keys(settingsFromEnv({}, {})));
  const isTenantConfigured = settings.tenant !== undefined && settings.tenant !== null;
  if (!isTenantConfigured && env.CLAIMLOCK_TENANT) {
    throw settingsError(
      "CLAIMLOCK_TENANT is set, but new Claimlock() does not read it, so this client would not share keys and locks " +
        'with those that do. Add tenant: "" to keep its current tenant and stored keys, or ' +
        "tenant: process.env.CLAIMLOCK_TENANT to move to that tenant",
    );
  }
  const endpoints = endpointList(settings.endpoint ?? ENDPOINT);
  if (settings.insecure !== true && !/^(true|yes|on|1)$/i.test(env.CLAIMLOCK_INSECURE ?? "")) {
    refusePlaintext(settings, endpoints);
  }
  const { callTimeout = CALL_TIMEOUT, traceparent } = settings;
  if (!Number.isFinite(callTimeout) || callTimeout <= 0) {
    throw settingsError(`callTimeout must be a positive number of milliseconds, got ${callTimeout}`);
  }
  const { caFile, clientCertFile, clientKeyFile } = settings;
  const tls = new TlsFiles([caFile, clientCertFile, clientKeyFile], read);
  if ((clientCertFile === undefined) !== (clientKeyFile === undefined)) {
    throw settingsError("mutual TLS requires both clientCertFile and clientKeyFile");
  }
  if (typeof traceparent === "string") {
    checkHeaderValue("traceparent", traceparent);
  }
  return {
    endpoints,
    tenant: settings.tenant ?? "",
    isTenantConfigured,
    ignoredVariables: ignoredVariables(settings, env),
    credential: credential(settings),
    tls: endpoints[0]?.protocol === "https:" ? tls : undefined,
    callTimeout,
    pipeline: settings.pipeline ?? false,
    loadShedding: settings.loadShedding ?? true,
    traceparent: typeof traceparent === "function" ? () => safeTraceparent(traceparent) : () => traceparent,
  };
}

function refusePlaintext(settings: Settings, endpoints: readonly URL[]): void {
  const remote = endpoints.find(({ protocol, hostname }) => protocol === "http:" && !LOCAL_HOST.test(hostname));
  const [option, variable] = SECURITY_VARIABLES.find(([option]) => settings[option]) ?? [];
  if (remote !== undefined && option !== undefined) {
    throw settingsError(
      `${option} (${variable}) is set, but ${remote.origin} is not encrypted and not a loopback address; use https://, ` +
        "or add insecure: true (CLAIMLOCK_INSECURE=true) if the network protects the traffic",
    );
  }
}

function ignoredVariables(settings: Settings, env: NodeJS.ProcessEnv): string[] {
  const given = { ...settings };
  // Either credential option overrides both credential variables.
  given.credential ??= settings.credentialFile;
  given.credentialFile ??= settings.credential;
  return [["endpoint", "CLAIMLOCK_ENDPOINT"] as const, ...SECURITY_VARIABLES]
    .filter(([option, variable]) => env[variable] && given[option] === undefined)
    .map(([, variable]) => variable);
}

function credential({ credential, credentialFile }: Settings): Credential {
  if (credential !== undefined && credentialFile !== undefined) {
    throw settingsError(
      "set only one of credential (CLAIMLOCK_CREDENTIAL) and credentialFile (CLAIMLOCK_CREDENTIAL_FILE)",
    );
  }
  const value = credential ?? read(credentialFile)?.toString("utf8").trim();
  return new Credential(checkHeaderValue("credential", value), credentialFile);
}

/** Ignores errors and invalid values, because tracing must not fail a call. */
function safeTraceparent(traceparent: () => string | undefined): string | undefined {
  try {
    return checkHeaderValue("traceparent", traceparent());
  } catch {
    return undefined;
  }
}

function endpointList(text: string): URL[] {
  // Untyped callers may pass a URL object.
  const items = String(text).trim().replace(/,$/, "").split(",");
  const urls = items.map((item) => endpoint(item.trim(), text));
  if (urls.some(({ protocol }) => protocol !== urls[0]?.protocol)) {
    throw settingsError(`endpoints must all use the same scheme, got ${redacted(text, text)}`);
  }
  return urls;
}

/** Quotes part of an endpoint list. A password may contain a comma, so all of the list up to its last "@" is hidden. */
function redacted(part: string, list: string): string {
  return JSON.stringify(/@/.test(list) ? String(list).replace(/^.*@/s, "***@") : part);
}

function endpoint(text: string, list: string): URL {
  const url = URL.canParse(text) ? new URL(text) : undefined;
  const isBare = url !== undefined && url.pathname === "/" && url.search === "" && url.hash === "";
  if (url === undefined || !isBare || url.hostname === "" || !["http:", "https:"].includes(url.protocol)) {
    throw settingsError(
      `invalid endpoint ${redacted(text, list)}; expected a URL such as http://127.0.0.1:7420 or https://host:port`,
    );
  }
  return url;
}

function checkHeaderValue(what: string, text: string | undefined): string | undefined {
  if (text !== undefined && !/^[\x20-\x7e]*$/.test(text)) {
    throw settingsError(`${what} must be printable ASCII, without line breaks`);
  }
  return text;
}

const UNITS: Record<string, number> = { ms: 1, s: 1000, m: 60_000 };

/** Parses plain seconds or a duration with a unit, and returns milliseconds. */
function duration(text: string | undefined): number | undefined {
  if (text === undefined) {
    return undefined;
  }
  const [, value, unit = "s"] = /^(\d+(?:\.\d+)?)(ms|s|m)?$/.exec(text) ?? [];
  const milliseconds = Number(value) * (UNITS[unit] ?? Number.NaN);
  if (!(milliseconds > 0)) {
    throw settingsError(
      `invalid CLAIMLOCK_CALL_TIMEOUT ${JSON.stringify(text)}; expected seconds (2.5) or a duration (500ms, 10s)`,
    );
  }
  return milliseconds;
}

function read(file: string | undefined): Buffer | undefined {
  if (file === undefined) {
    return undefined;
  }
  try {
    return Buffer.from(readTextFile(file));
  } catch (cause) {
    throw settingsError(`cannot read ${file}: ${(cause as Error).message}`, cause);
  }
}

function settingsError(message: string, cause?: unknown): ClaimlockError {
  return new ClaimlockError("INVALID", message, { reason: "SETTINGS", nothingHappened: true, cause });
}
