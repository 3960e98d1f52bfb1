#!/usr/bin/env bash
# Runs the TypeScript adapters' tests on the newest release of each framework and driver, with the server in CLAIMLOCK_BIN.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
copy=$root/target/newest/typescript
rm -rf "$copy"
mkdir -p "$copy/clients/typescript"
ln -s "$root"/{docs,scripts,src,tests} "$copy"
cd "$copy/clients/typescript"
cp -R "$root"/clients/typescript/{conformance,docs,src,test,package.json,tsconfig.json} .

packages=(express compression connect-timeout multer serverless-http fastify fastify-plugin @fastify/{cors,multipart,rate-limit}
    express-rate-limit hono @hono/node-server @nestjs/{common,core,platform-express,platform-fastify,throttler} rxjs pg)
npm pkg delete peerDependencies
npm install --save-dev --ignore-scripts --no-audit --no-fund "${packages[@]/%/@latest}"
npm ls --depth 0 "${packages[@]}"
npm run build
node --test --test-force-exit --test-timeout 600000 --test-reporter spec --test-concurrency 2 dist/test/{web,effects}/*.test.js

# Hono 4 is also supported, and the development dependency is Hono 5.
npm install --save-dev --ignore-scripts --no-audit --no-fund hono@4
node --test --test-force-exit --test-timeout 600000 --test-reporter spec --test-concurrency 2 dist/test/web/*.test.js
