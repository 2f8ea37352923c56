// A consumer script for Node.js 18 or later, which forwards mail from the inbox to the outbox.
// See docs/guide/consumer-contract.md.
//
//   npm install amqplib
//   node consumer.js
//
// It reads MTAQ_RABBITMQ_ADDRESS and, to fetch content, CONSOLE_URL and CONSOLE_TOKEN. Add _FILE to a name to read its
// value from a file. It exits when the connection is lost, so run it under Docker or systemd.
const amqp = require("amqplib");
const { createHash } = require("node:crypto");
const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { gunzipSync } = require("node:zlib");

const RETRY_DELAY_MS = 5000;
const FETCH_TIMEOUT_MS = 60000;

/** Trying this message again would not help. */
class BadMessage extends Error {}

/** Your code goes here. Any error other than BadMessage retries the message. */
async function handle(message) {
  if (setting("CONSOLE_TOKEN")) {
    const hash = createHash("sha256");
    for await (const chunk of await fetchContent(message)) hash.update(chunk);
    message["content-sha256"] = hash.digest("hex");
  }
  console.log(`${message["message-id"]}: to <${message.recipient}>`, message["content-sha256"] ?? "");
}

/** Return the headers and body as a stream, wherever they are stored. */
async function fetchContent(message) {
  const response = await fetch(`${setting("CONSOLE_URL") || "http://localhost:8485"}/api/v1/content`, {
    method: "POST",
    headers: { Authorization: `Bearer ${setting("CONSOLE_TOKEN")}`, "Content-Type": "application/json" },
    body: JSON.stringify(message),
    signal: AbortSignal.timeout(FETCH_TIMEOUT_MS),
  });
  if (response.ok) return response.body;
  const reason = `cannot fetch the content: ${await response.text()}`;
  throw [410, 413, 422].includes(response.status) ? new BadMessage(reason) : new Error(reason);
}

function setting(name) {
  const path = process.env[`${name}_FILE`];
  return path ? readFileSync(path, "utf8").trim() : process.env[name];
}

function parse({ content, properties }) {
  let message;
  try {
    message = JSON.parse(properties.contentEncoding === "gzip" ? gunzipSync(content) : content);
  } catch (error) {
    throw new BadMessage(`not JSON: ${error.message}`);
  }
  if (message?.constructor !== Object) throw new BadMessage("expected a JSON object");
  return message;
}

/** Publish a copy of a consumed message, and wait for the broker's confirm. */
function publish(channel, queue, body, original, options) {
  // Passing messageId on is what lets mtaq discard the duplicate after a crash.
  const { messageId, correlationId } = original.properties;
  const traceparent = original.properties.headers?.traceparent;
  const headers = { ...(traceparent && { traceparent }), ...options.headers };
  const properties = { persistent: true, mandatory: true, messageId, correlationId, ...options, headers };
  return new Promise((resolve, reject) => {
    channel.sendToQueue(queue, body, properties, (error) => (error ? reject(error) : resolve()));
  });
}

async function forward(channel, original) {
  try {
    const message = parse(original);
    await handle(message);
    const queue = message.priority >= 5 ? "outbox.urgent" : "outbox";
    await publish(channel, queue, Buffer.from(JSON.stringify(message)), original, { type: "mtaq.outbox.v1" });
  } catch (error) {
    if (!(error instanceof BadMessage)) throw error;
    const { type, contentEncoding } = original.properties;
    const headers = { reason: error.message.slice(0, 1000), queue: "inbox" };
    await publish(channel, "dead", original.content, original, { type, contentEncoding, headers });
  }
}

function exit(reason) {
  console.error(reason);
  process.exit(1);
}

async function main() {
  const connection = await amqp.connect(setting("MTAQ_RABBITMQ_ADDRESS") || "amqp://guest:guest@localhost/");
  connection.on("close", () => exit("the connection to RabbitMQ was closed"));
  const channel = await connection.createConfirmChannel();
  // RabbitMQ also confirms a message that it returns, so exit before the confirm is handled.
  channel.on("return", ({ fields }) => exit(`the queue ${fields.routingKey} does not exist`));
  await channel.prefetch(20);
  await channel.consume("inbox", async (original) => {
    if (original === null) exit("RabbitMQ cancelled the consumer");
    try {
      await forward(channel, original);
      channel.ack(original);
    } catch (error) {
      console.error(`retrying ${original.properties.correlationId}:`, error);
      await sleep(RETRY_DELAY_MS);
      channel.nack(original);
    }
  });
}

main().catch(exit);
