"""redis-om: models on hashes and on JSON, their queries, and a migration."""

import struct
from datetime import UTC, datetime

import aredis_om
from documents.support import DIMENSIONS, TEXTS, Ledger, embed, expect
from jobs import Step, wait
from redis_om import EmbeddedJsonModel, Field, HashModel, JsonModel, KNNExpression, SchemaDetector, VectorFieldOptions

VECTOR = VectorFieldOptions.flat(
    type=VectorFieldOptions.TYPE.FLOAT32,
    dimension=DIMENSIONS,
    distance_metric=VectorFieldOptions.DISTANCE_METRIC.COSINE,
)


class Customer(HashModel, index=True):
    email: str = Field(index=True)
    batch: int = Field(index=True)
    age: int = Field(index=True, sortable=True)
    bio: str = Field(index=True, full_text_search=True)


class Address(EmbeddedJsonModel, index=True):
    city: str = Field(index=True)


class Order(JsonModel, index=True):
    batch: int = Field(index=True)
    total: float = Field(index=True, sortable=True)
    paid: bool = Field(index=True)
    placed: datetime = Field(index=True)
    labels: list[str] = Field(index=True)
    address: Address


class Note(JsonModel, index=True):
    batch: int = Field(index=True)
    text: str
    embedding: list[float] = Field([], vector_options=VECTOR)
    distance: float | None = Field(None, index=False)


class Event(aredis_om.JsonModel, index=True):
    number: int = aredis_om.Field(index=True)


def customers(batch: int) -> None:
    def ages(*conditions: object) -> list[int]:
        return [each.age for each in Customer.find(Customer.batch == batch, *conditions).sort_by("-age").all()]

    for age, text in enumerate(TEXTS, 30):
        Customer(email=f"c.{age}@example.com", batch=batch, age=age, bio=text).save().expire(600)
    expect(ages(Customer.age > 30), [32, 31])
    expect(ages(Customer.bio % "train"), [31])
    expect(ages(Customer.email != "c.30@example.com", ~(Customer.age == 32)), [31])
    expect(ages(Customer.email.startswith("c.32") | Customer.email.endswith("0@example.com")), [32, 30])
    mine = Customer.find(Customer.batch == batch)
    expect([each.age for each in mine.sort_by("age").page(offset=1, limit=1)], [31])
    expect(Customer.get(mine.sort_by("age").first().pk).bio, TEXTS[0])
    expect([int(each["age"]) for each in mine.sort_by("age").values("age").all()], [30, 31, 32])
    expect((mine.count(), mine.delete(), mine.count()), (3, 3, 0))


def orders(batch: int) -> None:
    def totals(condition: object) -> list[float]:
        return [each.total for each in Order.find(Order.batch == batch, condition).sort_by("total").all()]

    for year, total, city in ((2020, 9.5, "New York"), (2024, 20.0, "Oslo")):
        placed, address = datetime(year, 1, 1, tzinfo=UTC), Address(city=city)
        Order(batch=batch, total=total, paid=False, placed=placed, labels=["new", city], address=address).save()
    Order.find(Order.batch == batch, Order.address.city == "New York").first().update(paid=True)
    expect(totals(Order.paid == True), [9.5])  # noqa: E712 - a query
    expect(totals(Order.placed > datetime(2022, 1, 1, tzinfo=UTC)), [20.0])
    expect(totals((Order.labels << ["Oslo"]) | (Order.total < 10)), [9.5, 20.0])
    expect(Order.find(Order.batch == batch).delete(), 2)


def notes(batch: int) -> None:
    Note.add([Note(batch=batch, text=text, embedding=embed(text)) for text in TEXTS])
    nearest = KNNExpression(1, Note.embedding, Note.distance, struct.pack(f"{DIMENSIONS}f", *embed("soup")))
    expect(
        [(each.text, round(each.distance, 3)) for each in Note.find(Note.batch == batch, knn=nearest)], [(TEXTS[2], 0)]
    )
    expect(Note.find(Note.batch == batch).delete(), 3)


def migrate(batch: int) -> None:
    """Two versions of a model alternate, so that each migration replaces the index and indexes the existing keys."""

    def version(indexed: str) -> type[JsonModel]:
        class Product(JsonModel, index=True):
            size: int = Field(index=indexed == "size")
            weight: int = Field(index=indexed == "weight")

        SchemaDetector().run()
        return Product

    product = version("size")(size=batch, weight=-batch).save()
    model = version("weight")
    expect([each.pk for each in model.find(model.weight == -batch).all()], [product.pk])
    model.delete(product.pk)


def start(_: int) -> Step:
    SchemaDetector().run()
    wait(aredis_om.SchemaDetector().run())
    ledger = Ledger(
        lambda number: wait(Event(number=number).save()),
        lambda: [each.number for each in wait(Event.find(Event.number > 0).all())],
    )

    def step(number: int) -> None:
        for job in (ledger.extend, customers, orders, notes, migrate):
            job(number)

    return step
