// Bundles the programs that the tests start hundreds of times. Loading separate modules takes most of a start.
import { build } from "esbuild";

await build({
  entryPoints: ["driver", "orders-express", "checkout"].map((name) => `dist/conformance/${name}.js`),
  outdir: "dist/bundled",
  bundle: true,
  platform: "node",
  format: "esm",
  keepNames: true,
  banner: { js: 'const require = (await import("node:module")).createRequire(import.meta.url);' },
});
