import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import * as http2 from "node:http2";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe, it } from "node:test";
import { Code, ConnectError } from "@connectrpc/connect";
import { connectNodeAdapter } from "@connectrpc/connect-node";
import { Claimlock, ClaimlockError, proto, type Settings } from "../src/index.js";
import { resolveSettings, settingsFromEnv } from "../src/settings.js";
import { errorOf, freePort, until } from "./support.js";

const invalid = (message: RegExp) => ({ name: "ClaimlockError", kind: "INVALID", reason: "SETTINGS", message });

describe("settings", () => {
  const folder = mkdtempSync(join(tmpdir(), "claimlock-settings-"));
  /** The most recent request. */
  let asked: { headers: Headers; tenant: string } | undefined;
  let endpoint = "";
  const server = http2.createServer(
    connectNodeAdapter({
      routes: (router) =>
        router.service(proto.CoordinationService, {
          renewLock: () => Promise.reject(new ConnectError("no credential", Code.Unauthenticated)),
          releaseLock: ({ tenant }, { requestHeader }) => {
            asked = { headers: requestHeader, tenant };
            return { outcome: { case: "released", value: {} } };
          },
        }),
    }),
  );

  before(async () => {
    await new Promise<void>((listening) => server.listen(0, "127.0.0.1", listening));
    const address = server.address();
    endpoint = `http://127.0.0.1:${typeof address === "object" ? address?.port : ""}`;
  });

  after(() => {
    server.close();
    rmSync(folder, { recursive: true });
  });

  const askedBy = async (settings: Settings) => {
    const client = new Claimlock({ endpoint, ...settings });
    await client.releaseLock({ resource: "r", lockToken: "one-execution-0001" });
    await client.close();
    assert(asked !== undefined);
    return asked;
  };

  it("in code override the environment", () => {
    const env = {
      CLAIMLOCK_ENDPOINT: "https://claimlock.example:7420",
      CLAIMLOCK_TENANT: "acme",
      CLAIMLOCK_CREDENTIAL: "secret",
      CLAIMLOCK_CALL_TIMEOUT: "2.5",
      CLAIMLOCK_CA_FILE: "",
    };
    const settings = settingsFromEnv({ tenant: "other" }, env);
    assert.deepEqual(
      [settings.endpoint, settings.tenant, settings.credential, settings.callTimeout, settings.caFile],
      ["https://claimlock.example:7420", "other", "secret", 2500, undefined],
    );
  });

  it("reload a rotated credential file", async () => {
    const file = join(folder, "credential");
    writeFileSync(file, "first\n");
    const { credential } = resolveSettings(settingsFromEnv({}, { CLAIMLOCK_CREDENTIAL_FILE: file }));
    assert.equal(credential.value, "first");
    writeFileSync(file, "");
    assert.equal(credential.hasRotatedSince(0), false, "it is being replaced");
    writeFileSync(file, "second\n");
    assert.equal(credential.hasRotatedSince(0), true);
    assert.equal(credential.value, "second");
    writeFileSync(file, "third\n");
    await until("the file is looked at again", () => credential.value === "third");
    rmSync(file);
    assert.equal(credential.hasRotatedSince(credential.generation), false);
    assert.equal(credential.value, "third");
    const both = { CLAIMLOCK_CREDENTIAL_FILE: file, CLAIMLOCK_CREDENTIAL: "other" };
    assert.throws(() => resolveSettings(settingsFromEnv({}, both)), invalid(/CLAIMLOCK_CREDENTIAL_FILE/));
    assert.equal(resolveSettings(settingsFromEnv({ credential: "given" }, both)).credential.value, "given");
  });

  it("are validated with helpful errors", () => {
    const of = (settings: Settings) => () => resolveSettings(settings);
    assert.throws(of({ endpoint: "127.0.0.1:7420" }), invalid(/127.0.0.1:7420/));
    assert.throws(of({ endpoint: "http://host/path" }), invalid(/host\/path/));
    assert.throws(of({ credential: "two\nlines" }), invalid(/credential/));
    assert.throws(of({ caFile: join(folder, "missing.pem") }), invalid(/missing.pem/));
    assert.throws(of({ callTimeout: 0 }), invalid(/callTimeout/));
    assert.throws(() => settingsFromEnv({}, { CLAIMLOCK_CALL_TIMEOUT: "soon" }), invalid(/CLAIMLOCK_CALL_TIMEOUT/));
    assert.equal(settingsFromEnv({}, { CLAIMLOCK_CALL_TIMEOUT: "500ms" }).callTimeout, 500);
    assert.equal(settingsFromEnv({}, { CLAIMLOCK_CALL_TIMEOUT: "2s" }).callTimeout, 2000);
  });

  it("refuse to ignore a tenant", () => {
    const env = { CLAIMLOCK_TENANT: "acme" };
    for (const settings of [{}, { tenant: undefined }]) {
      assert.throws(() => resolveSettings(settings, env), invalid(/tenant: "".*process.env.CLAIMLOCK_TENANT/));
    }
    const empty = { CLAIMLOCK_TENANT: "" };
    const cases: [Settings, NodeJS.ProcessEnv, tenant: string, isConfigured: boolean][] = [
      [{ tenant: "" }, env, "", true],
      [settingsFromEnv({}, env), env, "acme", true],
      [settingsFromEnv({}, empty), empty, "", true],
      [settingsFromEnv({}, {}), {}, "", false],
      [{}, empty, "", false],
    ];
    for (const [settings, variables, ...expected] of cases) {
      const { tenant, isTenantConfigured } = resolveSettings(settings, variables);
      assert.deepEqual([tenant, isTenantConfigured], expected);
    }
  });

  it("refuse plaintext beyond loopback", () => {
    const file = join(folder, "secret");
    writeFileSync(file, "secret");
    const remote = "http://localhost:1,http://127.0.0.1.invalid";
    const local = ["LOCALHOST", "127.1.2.3", "0.0.0.0", "[::1]", "[::]", "[::ffff:127.0.0.1]"];
    for (const secure of [
      { credential: "secret" },
      { credentialFile: file },
      { caFile: file },
      { clientCertFile: file, clientKeyFile: file },
    ]) {
      const settings = { ...secure, endpoint: remote };
      assert.throws(() => resolveSettings(settings, { CLAIMLOCK_INSECURE: "false" }), invalid(/insecure: true/));
      resolveSettings({ ...settings, insecure: true }, {});
      resolveSettings(settings, { CLAIMLOCK_INSECURE: "true" });
      for (const endpoint of ["https://claimlock.invalid", ...local.map((host) => `http://${host}`)]) {
        resolveSettings({ ...secure, endpoint }, {});
      }
    }
  });

  it("name ignored variables in a connection or authentication error", async (t) => {
    t.mock.property(process, "env", { CLAIMLOCK_CREDENTIAL: "secret", CLAIMLOCK_CA_FILE: "secret.pem" });
    for (const [target, kind] of [
      [endpoint, "UNAUTHENTICATED"],
      [`http://127.0.0.1:${await freePort()}`, "UNAVAILABLE"],
    ]) {
      await using client = new Claimlock({ endpoint: target, callTimeout: 1000 });
      await assert.rejects(client.renewLock({}), {
        kind,
        message: /ignored CLAIMLOCK_CREDENTIAL, CLAIMLOCK_CA_FILE: /,
      });
    }
    const env = { CLAIMLOCK_CREDENTIAL: "secret" };
    assert.deepEqual(resolveSettings(settingsFromEnv({}, env), env).ignoredVariables, []);
  });

  it("accept an endpoint list", () => {
    const parse = (endpoint: string) => resolveSettings({ endpoint }).endpoints.map(({ origin }) => origin);
    assert.deepEqual(parse(" http://a:1 , http://[::1]:2/, "), ["http://a:1", "http://[::1]:2"]);
    for (const [endpoint, message] of [
      ["http://a:1,https://b:2", /same scheme/],
      ["http://a:1,b:2", /invalid endpoint "b:2"/],
      ["http://a:1,,http://b:2", /invalid endpoint ""/],
      ["http://user:se,cr@et@a:1", /invalid endpoint "\*{3}@a:1"/],
      ["http://user:secret@a:1,https://b:2", /same scheme, got "\*{3}@a:1,/],
      [" , ", /invalid endpoint ""/],
    ] as const) {
      assert.throws(() => parse(endpoint), invalid(message));
    }
  });

  it("send tenant, credential and timeout", async () => {
    const { headers, tenant } = await askedBy({ tenant: "acme", credential: "secret", callTimeout: 2000 });
    assert.equal(tenant, "acme");
    assert.equal(headers.get("authorization"), "Bearer secret");
    const timeout = /^(\d+)m$/.exec(headers.get("grpc-timeout") ?? "")?.[1];
    assert(Number(timeout) > 0 && Number(timeout) <= 2000, timeout);
  });

  it("clamp very long timeouts", async () => {
    const { headers } = await askedBy({ callTimeout: 1e12 });
    assert.match(headers.get("grpc-timeout") ?? "", /^\d{1,8}m$/);
  });

  it("send an explicit traceparent", async () => {
    const traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    assert.equal((await askedBy({ traceparent })).headers.get("traceparent"), traceparent);
    for (const traceparent of [() => undefined, () => "two\nlines", () => assert.fail("a bug")]) {
      assert.equal((await askedBy({ traceparent })).headers.get("traceparent"), null);
    }
  });

  it("distinguish wrong server from outage", async () => {
    const plain = http2.createServer((_, response) => response.end("hello"));
    await new Promise<void>((listening) => plain.listen(0, "127.0.0.1", listening));
    const address = plain.address();
    const port = typeof address === "object" ? address?.port : "";
    const client = new Claimlock({ endpoint: `http://127.0.0.1:${port}` });
    const error = await errorOf(client.tryLock("resource", { token: "one-execution-0001" }));
    assert(error instanceof ClaimlockError);
    assert.equal(error.kind, "UNIMPLEMENTED");
    await client.close();
    plain.close();
  });
});
