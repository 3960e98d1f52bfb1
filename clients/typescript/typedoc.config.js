import { OptionDefaults } from "typedoc";

/** @type {Partial<import("typedoc").TypeDocOptions>} */
export default {
  entryPoints: ["src/index.ts", "src/express.ts", "src/fastify.ts", "src/fetch.ts", "src/nest.ts", "src/testing.ts"],
  out: "dist/doc",
  excludeExternals: true,
  // Where there is no clone of the repository, or one without a remote, links would be broken.
  disableGit: true,
  gitRevision: "main",
  sourceLinkTemplate: "https://github.com/claimlock/claimlock/blob/{gitRevision}/clients/typescript/src/{path}#L{line}",
  treatWarningsAsErrors: true,
  // Of these only the keys are public.
  intentionallyNotExported: ["PROBLEMS"],
  // What is generated says of each message from which it was.
  blockTags: [...OptionDefaults.blockTags, "@generated"],
};
