import { idempotency, idempotencyErrors } from "@claimlock/client/express";
import express from "express";

const app = express();
app.post("/orders", idempotency({ scope: (req) => req.hostname, onLeaseOver: "takeOver" }), (req, res) => {
  res.json({ payment: req.idempotency?.downstreamKey("payment") });
});
app.use(idempotencyErrors());
