// Applications of the JavaScript libraries for search: `node search.mjs NAME PORT START`. START counts from 1, and a
// later start finds the indexes and documents of the earlier ones. The libraries contact only the server.
import assert from "node:assert/strict";

// LangChain takes any value of LANGCHAIN_TRACING, even "false", as a request to trace.
for (const name of Object.keys(process.env)) if (/^LANG(CHAIN|SMITH)_/.test(name)) delete process.env[name];

const TOPICS = ["cat", "train", "soup"];
const OSLO = { longitude: 10.75, latitude: 59.91 };
const BERGEN = { longitude: 5.32, latitude: 60.39 };

/** Stands in for a model: texts are close if they mention the same topics. */
const embed = (text) => [...TOPICS.map((topic) => Number(text.includes(topic))), 0.1];
const embeddings = { embedQuery: async (text) => embed(text), embedDocuments: async (texts) => texts.map(embed) };
const bytes = (...vector) => Buffer.from(new Float32Array(vector).buffer);
const plain = (value) => JSON.parse(JSON.stringify(value)); // node-redis returns objects without a prototype

async function langchain(redisClient, start) {
  const { FluentRedisVectorStore, Geo, Num, RedisVectorStore } = await import("@langchain/redis");
  const texts = (documents) => documents.map((each) => each.pageContent);
  const store = new RedisVectorStore(embeddings, { redisClient, indexName: "notes" });
  // The keys of a batch are numbered from the count of documents in FT.INFO.
  await store.addDocuments([{ pageContent: "the cat sleeps", metadata: { of: "the first batch" } }]);
  await store.addDocuments(["hot soup", "a train"].map((pageContent) => ({ pageContent, metadata: {} })));
  const each = (...values) => values.flatMap((value) => Array(start).fill(value));
  const everything = await store.similaritySearch("cat", 100);
  assert.deepEqual(texts(everything).sort(), each("a train", "hot soup", "the cat sleeps"));
  assert.deepEqual(texts(await store.similaritySearch("soup", start)), each("hot soup"));
  // LangChain escapes the quotes in metadata, which joins a value's outer words to them. Only an inner word can match.
  const filtered = await store.similaritySearch("soup", 100, ["first"]);
  assert.deepEqual(filtered.map((found) => found.metadata), each({ of: "the first batch" }));

  const customSchema = [{ name: "place", type: "geo" }, { name: "stars", type: "numeric" }];
  const cafes = new FluentRedisVectorStore(embeddings, { redisClient, indexName: "cafes", customSchema });
  for (const [pageContent, place, stars] of [["cat cafe", OSLO, 5], ["soup bar", BERGEN, 4], ["diner", OSLO, 2]]) {
    await cafes.addDocuments([{ pageContent, metadata: { place: Object.values(place), stars } }]);
  }
  const nearby = Geo("place").within(10.7, 59.9, 20, "km").and(Num("stars").gt(3));
  assert.deepEqual(texts(await cafes.similaritySearch("soup", 10, nearby)), ["cat cafe"]);
  await cafes.delete({ deleteAll: true });
  assert.deepEqual(await redisClient.keys("doc:cafes:*"), []);
}

async function om(client) {
  const { Repository, Schema } = await import("redis-om");
  const fields = {
    name: { type: "string" }, about: { type: "text" }, rank: { type: "number", sortable: true },
    open: { type: "boolean" }, labels: { type: "string[]" }, founded: { type: "date" }, place: { type: "point" },
  };
  for (const dataStructure of ["JSON", "HASH"]) {
    const shops = new Repository(new Schema(dataStructure, fields, { dataStructure }), client);
    await shops.createIndex();
    await shops.createIndex();
    await Promise.all([...Array(25).keys()].map((rank) => shops.save(`id${rank}`, {
      name: `shop-${rank}`, about: rank === 7 ? "roasted coffee beans" : "green tea", rank, open: rank % 10 === 0,
      labels: ["shop", `group ${rank % 12}`], founded: new Date(Date.UTC(2000 + rank)), place: rank < 3 ? BERGEN : OSLO,
    })));
    const where = (field) => shops.search().where(field);
    const ranks = async (search) => (await search.sortAscending("rank").return.all()).map((shop) => shop.rank);
    assert.deepEqual(await ranks(where("name").equals("shop-4")), [4]);
    assert.deepEqual(await ranks(where("about").matches("roasting")), [7]);
    assert.deepEqual(await ranks(where("about").matchesExactly("coffee beans")), [7]);
    assert.deepEqual(await ranks(where("about").matches("cofee", { fuzzyMatching: true })), [7]);
    assert.deepEqual(await ranks(where("open").is.true().and("rank").is.not.equalTo(10)), [0, 20]);
    assert.deepEqual(await ranks(where("labels").contains("group 1").or("founded").after("2023-06-01")), [1, 13, 24]);
    const nearBergen = where("place").inRadius((circle) => circle.origin(5.3, 60.4).radius(5).miles);
    assert.deepEqual(await ranks(nearBergen), [0, 1, 2]);
    assert.deepEqual(await ranks(shops.search()), [...Array(25).keys()]); // in pages of ten
    assert.equal(new Set(await shops.search().return.allIds({ pageSize: 4 })).size, 25);
    assert.deepEqual(await shops.search().sortDescending("rank").return.pageOfIds(10, 2), ["id14", "id13"]);
    assert.deepEqual((await shops.search().return.max("rank")).place, OSLO);
    await shops.remove("id0", "id1");
    assert.equal(await shops.search().return.count(), 23);
  }
}

/** Creates an index as node-redis's examples do, which recognize an existing one by the error's text. */
async function create(client, start, name, schema, ON = "HASH") {
  const outcome = await client.ft.create(name, schema, { ON, PREFIX: `${name}:` }).catch((error) => error.message);
  assert.equal(outcome, start === 1 ? "OK" : "Index already exists");
}

async function nodeRedis(client, start) {
  await create(client, start, "trees", { name: { type: "TEXT", SORTABLE: true }, kind: "TAG", height: "NUMERIC" });
  const trees = [["Birch", "leaf", "20"], ["Pine", "needle", "35"], ["Spruce", "needle", "40"]]
    .map(([name, kind, height]) => ({ id: `trees:${name}`, value: { name, kind, height } }));
  await Promise.all(trees.map(({ id, value }) => client.hSet(id, value)));
  const tallest = await client.ft.search("trees", "@kind:{needle}", { SORTBY: { BY: "height", DIRECTION: "DESC" } });
  assert.deepEqual(plain([tallest.total, tallest.documents]), [2, [trees[2], trees[1]]]);
  const info = await client.ft.info("trees");
  assert.deepEqual([info.indexName ?? info.index_name, Number(info.numDocs ?? info.num_docs)], ["trees", 3]);

  await create(client, start, "staff", {
    "$.name": { type: "TEXT", SORTABLE: true }, "$.days": { type: "NUMERIC", AS: "days" },
    "$.mail": { type: "TAG", AS: "mail" },
  }, "JSON");
  const staff = [["Ada", 12], ["Bo", 5]].map(([name, days]) => ({ name, days, mail: `${name}@example.com` }));
  await Promise.all(staff.map((person) => client.json.set(`staff:${person.name}`, "$", person)));
  for (const query of ["@days:[0 10]", String.raw`@mail:{Bo\@example\.com}`]) {
    assert.deepEqual(plain((await client.ft.search("staff", query)).documents), [{ id: "staff:Bo", value: staff[1] }]);
  }
  const REDUCE = ["AVG", "SUM"].map((type) => ({ type, property: "days", AS: type }));
  const totals = await client.ft.aggregate("staff", "*", { STEPS: [{ type: "GROUPBY", REDUCE }] });
  assert.deepEqual(plain([totals.total, totals.results]), [1, [{ AVG: "8.5", SUM: "17" }]]);

  const vector = { type: "VECTOR", ALGORITHM: "HNSW", TYPE: "FLOAT32", DIM: 2, DISTANCE_METRIC: "L2" };
  await create(client, start, "dots", { color: "TEXT", vector });
  for (const [x, color] of ["blue", "red", "grey"].entries()) {
    await client.hSet(`dots:${x}`, { color, vector: bytes(x, 0) });
  }
  const PARAMS = { near: bytes(2, 0) };
  const options = { PARAMS, SORTBY: "distance", RETURN: ["distance"], DIALECT: 2 };
  const { documents } = await client.ft.search("dots", "*=>[KNN 3 @vector $near AS distance]", options);
  const nearest = documents.map(({ id, value }) => [id, value.distance]);
  assert.deepEqual(nearest, [["dots:2", "0"], ["dots:1", "1"], ["dots:0", "4"]]);
  if (!client.ft.hybrid) return; // version 4
  const fused = await client.ft.hybrid("dots", {
    SEARCH: { query: "@color:red", YIELD_SCORE_AS: "text" },
    VSIM: { field: "@vector", vector: "$near", YIELD_SCORE_AS: "similarity", method: { type: "KNN", K: 10 } },
    COMBINE: { method: { type: "RRF", CONSTANT: 1 }, YIELD_SCORE_AS: "fused" },
    LOAD: ["@__key", "@color"], SORTBY: { fields: [{ field: "@fused", direction: "DESC" }] },
    LIMIT: { offset: 0, count: 10 }, PARAMS,
  });
  assert.equal(fused.totalResults, 3);
  assert.deepEqual(fused.results.map((row) => [row.__key, row.color, "text" in row, row.similarity, row.fused]), [
    ["dots:1", "red", true, "0.5", "0.833333333333"], ["dots:2", "grey", false, "1", "0.5"],
    ["dots:0", "blue", false, "0.2", "0.25"],
  ]);
}

const applications = {
  langchain: ["redis-4", langchain],
  "redis-om": ["redis-4", om],
  "node-redis-4": ["redis-4", nodeRedis],
  "node-redis": ["redis", nodeRedis],
};
const [name, port, start] = process.argv.slice(2);
const [library, application] = applications[name];
const { createClient } = await import(library);
const client = await createClient({ url: `redis://127.0.0.1:${port}` }).connect();
await application(client, Number(start));
await client.quit();
