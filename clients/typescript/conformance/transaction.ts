import type pg from "pg";

/** Runs `work` in a node-postgres transaction. */
export async function transaction<T>(pool: pg.Pool, work: (tx: pg.PoolClient) => Promise<T>): Promise<T> {
  const tx = await pool.connect();
  tx.on("error", console.error);
  try {
    await tx.query("BEGIN");
    const result = await work(tx);
    await tx.query("COMMIT");
    return result;
  } catch (error) {
    await tx.query("ROLLBACK").catch(console.error);
    throw error;
  } finally {
    tx.off("error", console.error).release();
  }
}
