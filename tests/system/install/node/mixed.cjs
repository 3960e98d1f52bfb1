// Loads the client with both require() and import, and prints whether they share classes and state.
const required = require("@claimlock/client");

import("@claimlock/client").then((imported) => {
  const shared = imported.NoEffect === required.NoEffect && imported.claimlock() === required.claimlock();
  console.log(shared ? "shared" : "duplicated");
});
