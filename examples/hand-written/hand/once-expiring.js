/** As once, but a crash does not block the key for ever: "processing" expires. */
export async function once(redis, key, work) {
  const mine = await redis.set(`once:${key}`, "processing", "PX", 3000, "NX");
  if (!mine) {
    const found = await redis.get(`once:${key}`);
    return found === null || found === "processing" ? undefined : JSON.parse(found);
  }
  const result = await work();
  await redis.set(`once:${key}`, JSON.stringify(result), "EX", 86_400);
  return result;
}
