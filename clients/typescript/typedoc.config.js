import { OptionDefaults } from "typedoc";

/** @type {Partial<import("typedoc").TypeDocOptions>} */
export default {
  entryPoints: [
    "src/index.ts",
    "src/effects.ts",
    "src/express.ts",
    "src/fastify.ts",
    "src/fetch.ts",
    "src/nest.ts",
    "src/testing.ts",
  ],
  out: "dist/doc",
  excludeExternals: true,
  // Git-derived source links break without a clone or a remote.
  disableGit: true,
  gitRevision: "main",
  sourceLinkTemplate: "https://github.com/claimlock/claimlock/blob/{gitRevision}/clients/typescript/src/{path}#L{line}",
  treatWarningsAsErrors: true,
  // Only its keys are public.
  intentionallyNotExported: ["PROBLEMS"],
  // Used by the generated protobuf code.
  blockTags: [...OptionDefaults.blockTags, "@generated"],
};
