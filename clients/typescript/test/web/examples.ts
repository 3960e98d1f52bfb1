import { mkdtemp, readFile, symlink, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { PACKAGE } from "../support.js";

/** The application code that the examples import. */
const SERVICES = `
  export interface User { id: number }
  const users = new Map([["Bearer anna", { id: 0 }], ["Bearer bert", { id: 42 }]]);
  export const findUser = async (authorization?: string | null) => users.get(authorization ?? "");
  export const provider = { charges: 0, failsAfterCharge: false };
  export async function charge(user: User, order: unknown, key?: string) {
    provider.charges++;
    if (provider.failsAfterCharge) throw new Error("failed after charging");
    return { user, order, key, run: provider.charges };
  }`;

/** Writes each example in docs/web.md to a temporary project, in a file named after its section. */
export async function extractExamples(extension: string, compile = (source: string) => source): Promise<string> {
  const page = await readFile(join(PACKAGE, "docs/web.md"), "utf8");
  const directory = await mkdtemp(join(tmpdir(), "claimlock-examples-"));
  for (const name of ["package.json", "dist", "node_modules"]) {
    await symlink(join(PACKAGE, name), join(directory, name));
  }
  const write = (name = "", source = "") =>
    writeFile(join(directory, `${name}.${extension}`), compile(source), { flag: "wx" });
  await write("services", SERVICES);
  for (const section of page.split(/^## /m)) {
    for (const [, source] of section.matchAll(/```ts\n(.*?)```/gs)) {
      // Next.js resolves imports without an extension; Node.js does not.
      await write(/\w+/.exec(section)?.[0], source?.replace('"./services"', '"./services.js"'));
    }
  }
  return directory;
}
