"""The catalog keeps prices and stock in PostgreSQL, and serves them with FastAPI."""

import os
from collections import Counter
from typing import Annotated

import tidings
from events import GoodsArrived, OrderPaid, ParcelFailed, ParcelShipped, PriceChanged, StockReported
from fastapi import Body, FastAPI, HTTPException
from pydantic import BaseModel
from sqlalchemy import MetaData, select
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column


class Table(MappedAsDataclass, DeclarativeBase):
    metadata = MetaData(schema="catalog")


class Product(Table):
    __tablename__ = "products"
    sku: Mapped[str] = mapped_column(primary_key=True)
    cents: Mapped[int]
    price_version: Mapped[int]
    stock: Mapped[int]


class Price(Table):
    __tablename__ = "price_history"
    sku: Mapped[str] = mapped_column(primary_key=True)
    version: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int]


class Offer(BaseModel):
    sku: str
    cents: int
    stock: int


engine = create_async_engine(os.environ["DATABASE_URL"], pool_size=10, pool_pre_ping=True)
sessions = async_sessionmaker(engine, expire_on_commit=False)
catalog = tidings.Service("catalog", database=tidings.Postgres(sessions))
app = FastAPI(lifespan=catalog.lifespan)


@app.get("/products", response_model=list[Offer])
async def list_products() -> list[Product]:
    async with sessions() as session:
        return list(await session.scalars(select(Product).order_by(Product.sku)))


@app.put("/products/{sku}/price", response_model=Offer)
async def set_price(sku: str, cents: Annotated[int, Body(embed=True, gt=0, lt=2**31)]) -> Product:
    """The outbox: the event is published if, and only if, the new price is committed."""
    async with sessions.begin() as session:
        product = await session.get(Product, sku, with_for_update=True)
        if product is None:
            raise HTTPException(404, f"there is no product {sku}")
        version = product.price_version + 1
        product.cents, product.price_version = cents, version
        session.add(Price(sku=sku, version=version, cents=cents))
        await catalog.publish(PriceChanged(sku=sku, version=version, cents=cents), within=session)
    return product


@catalog.on
async def ship(order: OrderPaid, cx: tidings.DbCx[AsyncSession]) -> None:
    """The inbox: an order takes its stock once, however often its event is delivered."""
    wanted = Counter[str]()
    for item in order.items:
        wanted[item.sku] += item.quantity
    # All handlers lock their products in the same order, so they cannot deadlock.
    query = select(Product).where(Product.sku.in_(wanted)).order_by(Product.sku).with_for_update()
    products = list(await cx.db.scalars(query))
    if missing := wanted - Counter({product.sku: product.stock for product in products}):
        cx.emit(ParcelFailed(order_id=order.order_id, reason=f"out of {', '.join(missing)}"))
        return
    for product in products:
        product.stock -= wanted[product.sku]
    cx.emit(ParcelShipped(order_id=order.order_id))


@catalog.on
async def restock(goods: GoodsArrived, cx: tidings.DbCx[AsyncSession]) -> None:
    product = await cx.db.get(Product, goods.sku, with_for_update=True)
    if product is None:
        raise tidings.Fatal(f"there is no product {goods.sku}")
    product.stock += goods.quantity


@catalog.cron("0 2 * * *", zone="Europe/Berlin")
async def report_stock(tick: tidings.Tick, cx: tidings.DbCx[AsyncSession]) -> None:
    """The nightly job: it runs once each night, however many instances there are."""
    stock = {product.sku: product.stock for product in await cx.db.scalars(select(Product))}
    cx.emit(StockReported(day=tick.due.date(), stock=stock))
