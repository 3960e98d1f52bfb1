# mypy: disable-error-code="import-not-found, untyped-decorator"
"""A Temporal workflow with two regular or local activities, started eagerly on a worker in the caller's process."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import shop
from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.common import WorkflowIDReusePolicy
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

TIMEOUT = timedelta(seconds=15)
pool = shop.open_pool()


@activity.defn
def charge(key: str) -> str:
    return shop.charge(key, key)


@activity.defn
def insert_order(key: str, charge_id: str) -> int:
    with pool.connection() as db:
        return shop.insert_order(db, key, charge_id)


@workflow.defn
class PlaceOrder:
    @workflow.run
    async def run(self, key: str) -> int:
        execute = workflow.execute_local_activity if shop.VARIANT == "temporal-local" else workflow.execute_activity
        charge_id = await execute(charge, key, start_to_close_timeout=TIMEOUT)
        return int(await execute(insert_order, args=[key, charge_id], start_to_close_timeout=TIMEOUT))


async def place_order(key: str) -> int:
    once = WorkflowIDReusePolicy.REJECT_DUPLICATE
    try:
        handle = await client.start_workflow(
            PlaceOrder.run, key, id=key, task_queue="shop", id_reuse_policy=once, request_eager_start=True
        )
    except WorkflowAlreadyStartedError:
        handle = client.get_workflow_handle(key)
    return int(await handle.result())


def checkout(key: str) -> int:
    return asyncio.run_coroutine_threadsafe(place_order(key), loop).result()


async def work() -> None:
    await Worker(
        client,
        task_queue="shop",
        workflows=[PlaceOrder],
        activities=[charge, insert_order],
        activity_executor=ThreadPoolExecutor(100),  # The worker's default number of slots.
        workflow_runner=UnsandboxedWorkflowRunner(),
    ).run()


loop = asyncio.new_event_loop()
client = loop.run_until_complete(Client.connect(shop.SERVER))
threading.Thread(target=loop.run_until_complete, args=[work()], daemon=True).start()
