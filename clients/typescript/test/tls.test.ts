import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { copyFileSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe, it } from "node:test";
import { Claimlock, ClaimlockError, type Settings } from "../src/index.js";
import type { TestServer } from "../src/testing.js";
import { errorOf, service, unique } from "./support.js";

describe("TLS", () => {
  const folder = mkdtempSync(join(tmpdir(), "claimlock-tls-"));
  const file = (name: string) => join(folder, name);
  let running: TestServer;

  /** Creates a key and a CA-signed or self-signed certificate. */
  const certify = (name: string, authority?: string) => {
    const signed = ["-CA", file(`${authority}.pem`), "-CAkey", file(`${authority}.key`)];
    const names = ["subjectAltName=IP:127.0.0.1", "basicConstraints=CA:FALSE"];
    execFileSync(
      "openssl",
      [
        ...["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2"],
        ...["-subj", `/CN=${name}`, "-keyout", file(`${name}.key`), "-out", file(`${name}.pem`)],
        ...(authority === undefined ? [] : [...signed, ...names.flatMap((extension) => ["-addext", extension])]),
      ],
      { stdio: "pipe" },
    );
  };

  before(async () => {
    certify("ca");
    certify("other");
    certify("server", "ca");
    certify("client", "ca");
    const files = ["--tls-cert-file", file("server.pem"), "--tls-key-file", file("server.key")];
    running = await service({ args: [...files, "--tls-client-ca-file", file("ca.pem")] });
  });

  after(async () => {
    await running?.stop();
    rmSync(folder, { recursive: true });
  });

  const claim = async (settings: Settings) => {
    const endpoint = running.endpoint.replace("http:", "https:");
    await using client = new Claimlock({ endpoint, callTimeout: 1500, ...settings });
    return await client.claim({ key: unique("key") });
  };

  it("connects with TLS and mutual TLS", async () => {
    const identity = { clientCertFile: file("client.pem"), clientKeyFile: file("client.key") };
    const { outcome } = await claim({ callTimeout: 30_000, caFile: file("ca.pem"), ...identity });
    assert.equal(outcome.case, "claimed");
    for (const settings of [{ caFile: file("ca.pem") }, { caFile: file("other.pem"), ...identity }]) {
      const error = await errorOf(claim(settings));
      assert(error instanceof ClaimlockError, String(error));
      assert.match(error.message, /certificate.*CLAIMLOCK_CA_FILE/is);
    }
  });

  it("accepts a read-once CA file", async () => {
    execFileSync("mkfifo", [file("pipe")]);
    spawn("cp", [file("ca.pem"), file("pipe")]);
    const identity = { clientCertFile: file("client.pem"), clientKeyFile: file("client.key") };
    const { outcome } = await claim({ callTimeout: 30_000, caFile: file("pipe"), ...identity });
    assert.equal(outcome.case, "claimed");
  });

  it("tolerates a half-written key pair", async () => {
    const identity = { clientCertFile: file("client.pem"), clientKeyFile: file("renewed.key") };
    const endpoint = running.endpoint.replace("http:", "https:");
    copyFileSync(file("other.key"), identity.clientKeyFile);
    await using client = new Claimlock({ endpoint, callTimeout: 30_000, caFile: file("ca.pem"), ...identity });
    const error = await errorOf(client.claim({ key: unique("key") }, { timeout: 1000 }));
    assert.match(error.message, /invalid TLS certificate or key.*mismatch/);

    copyFileSync(file("client.key"), identity.clientKeyFile);
    assert.equal((await client.claim({ key: unique("key") })).outcome.case, "claimed");

    writeFileSync(identity.clientKeyFile, "");
    await running.shutDown();
    await running.startAgain();
    assert.equal((await client.claim({ key: unique("key") })).outcome.case, "claimed");
  });
});
