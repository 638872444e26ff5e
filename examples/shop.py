import asyncio

from kvstore.tasks import App, Worker, current

app = App()


@app.task(queue="shop.shipping")
def ship(number: int) -> None:
    current().put(f"shop/orders/{number}", "shipped")  # commits exactly once


async def main() -> None:
    async with app.transaction() as change:  # all three, or none
        change.put("shop/orders/1042", "paid")
        change.message("shop.new-orders", "1042")
        change.submit(ship, 1042)
    await Worker(app, until_empty=True).run()
    print((await app.client.get("shop/orders/1042")).value)  # b'shipped'


if __name__ == "__main__":
    asyncio.run(main())
