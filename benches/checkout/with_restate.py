# mypy: disable-error-code="import-not-found, untyped-decorator"
"""A Restate service with two durable steps. The ports are Restate's defaults, which are free in the namespace."""

import asyncio
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import hypercorn.asyncio
import restate
import shop

ADDRESS, ADMIN = "127.0.0.1:9080", "127.0.0.1:9070"
pool, ingress, service = shop.open_pool(), shop.Http(shop.SERVER), restate.Service("shop")


def insert_order(key: str, charge_id: str) -> int:
    with pool.connection() as db:
        return shop.insert_order(db, key, charge_id)


@service.handler()
async def place_order(ctx: restate.Context, key: str) -> int:
    charge_id = await ctx.run_typed("charge", shop.charge, key=key, reference=str(ctx.uuid()))
    return int(await ctx.run_typed("order", insert_order, key=key, charge_id=charge_id))


def checkout(key: str) -> int:
    return int(ingress.post("/shop/place_order", json.dumps(key), key))


async def serve() -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(shop.THREADS))
    limits = dict.fromkeys(["h2_max_concurrent_streams", "keep_alive_max_requests", "keep_alive_timeout"], 2**31 - 1)
    config = hypercorn.Config.from_mapping(limits, bind=ADDRESS, loglevel="ERROR")
    await hypercorn.asyncio.serve(restate.app([service]), config, shutdown_trigger=asyncio.Event().wait)


threading.Thread(target=asyncio.run, args=[serve()], daemon=True).start()
for tries_left in reversed(range(60)):
    try:
        shop.Http(ADMIN).post("/deployments", json.dumps({"uri": f"http://{ADDRESS}"}))
        break
    except OSError:
        if not tries_left:
            raise
        time.sleep(0.5)
