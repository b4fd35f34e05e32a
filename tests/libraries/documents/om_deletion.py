"""redis-om deletes over 10,000 objects, which it first reads in pages, on the server that `REDIS_OM_URL` names."""

from documents.support import expect
from redis_om import Field, JsonModel, SchemaDetector

OBJECTS = 10_500


class Reading(JsonModel, index=True):
    number: int = Field(index=True)


SchemaDetector().run()
pipeline = Reading.db().pipeline(transaction=False)
for number in range(OBJECTS):
    Reading(number=number).save(pipeline)
pipeline.execute()
expect(Reading.find().count(), OBJECTS)
expect(Reading.find().delete(), OBJECTS)  # it returns 0 if the server refuses a page
expect(Reading.find().count(), 0)
