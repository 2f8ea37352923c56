// A consumer script for Node.js 18.14 or later, which forwards mail from the inbox to the outbox.
// See docs/guide/consumer-contract.md.
//
//   npm install amqplib
//   node consumer.js
//
// It reads MTAQ_RABBITMQ_ADDRESS, MTAQ_MAX_DELIVERTIME and, to fetch content, CONSOLE_URL and CONSOLE_TOKEN. Add _FILE to
// a name to read its value from a file. It exits when the connection is lost, so run it under Docker or systemd.
const amqp = require("amqplib");
const { isUtf8 } = require("node:buffer");
const { createHash, randomUUID } = require("node:crypto");
const { readFileSync } = require("node:fs");
const querystring = require("node:querystring");
const { buffer: readAll } = require("node:stream/consumers");
const { setTimeout: sleep } = require("node:timers/promises");
const { gunzipSync } = require("node:zlib");

const INBOX = "inbox";
const OUTBOX = "outbox";
const DEAD = "dead";
const HANDLE_TIMEOUT_MS = 120000;
const FETCH_TIMEOUT_MS = 60000;
const CONNECT_TIMEOUT_MS = 10000;

/** Trying this message again would not help. */
class BadMessage extends Error {}

/** Your code goes here. Returning delivers the message, and any error other than BadMessage retries it. */
async function handle(message) {
  // await editContent(message, (content) => content.replace(/^Subject: /im, "Subject: [EXTERNAL] "));
  // if (message.recipient === "all@example.com") return decide(message, "hold", "Needs approval");
  if (setting("CONSOLE_TOKEN")) {
    const hash = createHash("sha256");
    for await (const chunk of await fetchContent(message)) hash.update(chunk);
    message["content-sha256"] = hash.digest("hex");
  }
  console.log(`${message["message-id"]}: to <${message.recipient}>`, message["content-sha256"] ?? "");
}

// Functions for handle().

/** Make mtaq "reject", "discard" or "hold" this copy instead of delivering it. The first decision counts. */
function decide(message, action, reason, status) {
  message["mtaq:decision"] ??= { action, reason, status };
  message.seen = "mtaq:decision"; // mtaq 0.3 then dead-letters the copy instead of delivering it
}

/**
 * Replace the raw headers and body with the string or Buffer that edit(content) returns, wherever they are stored.
 *
 * The content is a string. If it is not UTF-8, its non-ASCII bytes appear as U+DC80 to U+DCFF, and are preserved.
 */
async function editContent(message, edit) {
  const isStored = message.mime == null && message["mime-base64"] == null;
  const before = await readRawContent(message);
  const result = await edit(isUtf8(before) ? before.toString() : escapeBytes(before));
  const after = typeof result === "string" ? unescapeBytes(result) : result;
  if (!Buffer.isBuffer(after)) throw new TypeError("the function passed to editContent() must return the content");
  if (after.equals(before)) return;
  const [header, body] = splitContent(after);
  const hasInlineHeader = (message["mime-header"] ?? message["mime-header-base64"]) != null;
  const keepsBody = isStored && hasInlineHeader && header.length > 0 && body.equals(splitContent(before)[1]);
  for (const name of isStored ? ["mime-header", "mime-header-base64"] : ["mime", "mime-base64"]) delete message[name];
  if (isStored && !keepsBody) delete message.key;
  const [name, bytes] = keepsBody ? ["mime-header", header] : ["mime", after];
  if (isUtf8(bytes)) message[name] = bytes.toString();
  else message[`${name}-base64`] = bytes.toString("base64");
}

/** Return the headers and body as a stream, as they would be delivered. */
async function fetchContent(message) {
  if (!setting("CONSOLE_TOKEN")) throw new Error("cannot fetch the content: CONSOLE_TOKEN is not set");
  const response = await fetch(`${setting("CONSOLE_URL") || "http://localhost:8485"}/api/v1/content`, {
    method: "POST",
    headers: { Authorization: `Bearer ${setting("CONSOLE_TOKEN")}`, "Content-Type": "application/json" },
    body: encode(message),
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

// Content and JSON.

/** Return the content without `headers` edits and templates, which delivery applies later. */
async function readRawContent(message) {
  if (typeof message.mime === "string") return Buffer.from(message.mime);
  if (message.mime != null) throw new BadMessage("cannot edit the content: mime is an object, so edit its properties");
  if (message["mime-base64"] != null) return Buffer.from(message["mime-base64"], "base64");
  const names = ["envelope", "recipient", "body", "key", "mime-header", "mime-header-base64"];
  return readAll(await fetchContent(Object.fromEntries(names.map((name) => [name, message[name]]))));
}

/** Return the headers, including the blank line, and the body. */
function splitContent(content) {
  const index = content.indexOf("\r\n\r\n");
  const bodyStart = index < 0 ? 0 : index + 4;
  return [content.subarray(0, bodyStart), content.subarray(bodyStart)];
}

function escapeBytes(bytes) {
  const units = new Uint16Array(bytes).map((byte) => (byte < 0x80 ? byte : 0xdc00 + byte));
  return Buffer.from(units.buffer).toString("utf16le");
}

function unescapeBytes(text) {
  if (!/[\udc80-\udcff]/u.test(text)) return Buffer.from(text);
  const encoded = text.replace(/[^\0-\x7f\udc80-\udcff]/gu, (character) => Buffer.from(character).toString("latin1"));
  return Buffer.from(encoded, "latin1"); // keeps the low byte of each character
}

// JSON.parse would round an integer beyond 2^53, so it passes through as a marked string, and becomes a BigInt.
const BIGINT_MARK = randomUUID();

function parseJson(text) {
  if (!/[:,[]\s*-?\d{16}/.test(text)) return JSON.parse(text);
  let isInString = false;
  const marked = text.replace(/\\.|"|-?\d[\d.eE+-]*/g, (token) => {
    if (token === '"') isInString = !isInString;
    const isLarge = !isInString && /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token));
    return isLarge ? `"${BIGINT_MARK}${token}"` : token;
  });
  const isMarked = (value) => typeof value === "string" && value.startsWith(BIGINT_MARK);
  return JSON.parse(marked, (_, value) => (isMarked(value) ? BigInt(value.slice(BIGINT_MARK.length)) : value));
}

function encode(message) {
  const text = JSON.stringify(message, (_, value) => (typeof value === "bigint" ? BIGINT_MARK + value : value));
  return Buffer.from(text.replace(new RegExp(`"${BIGINT_MARK}(-?\\d+)"`, "g"), "$1"));
}

function parse({ content, properties }) {
  let message;
  try {
    message = parseJson((properties.contentEncoding === "gzip" ? gunzipSync(content) : content).toString());
  } catch (error) {
    throw new BadMessage(`not JSON: ${error.message}`);
  }
  if (!message || typeof message !== "object" || Array.isArray(message)) throw new BadMessage("expected a JSON object");
  return message;
}

// The queues.

const RETRY = `${INBOX}.retry`;
const RETRY_DELAYS_S = [5, 30, 300];
const REGISTER_INTERVAL_MS = 300000;
const LARGE_BYTES = 1 << 20;
const PRECONDITION_FAILED = 406;

let connection, sharedChannel, hasRetryQueues, registeredAt = 0;

/** Publish what replaces a consumed message: its copy for the outbox, a retry or a dead letter. */
async function replace(original) {
  // The script may have died because of this message, so it must not come first after every restart. Queue scans and
  // other messages' crashes raise the count too, so it first gets a fresh count, as a suspect that runs alone.
  const headers = original.properties.headers ?? {};
  const wasInterrupted = headers["x-delivery-count"] >= 2;
  if (wasInterrupted && headers.crashes === undefined) {
    const kept = Object.entries(headers).filter(([name]) => ["tries", "failure", "failing-since"].includes(name));
    return publishRetry(RETRY, original, { ...Object.fromEntries(kept), crashes: 0 });
  }
  try {
    if (wasInterrupted) {
      const reason = "the script stopped repeatedly before it had finished with this message";
      throw isExpired(original) ? new BadMessage(reason) : new Error(reason);
    }
    const message = parse(original);
    try {
      await withTimeout(handle(message));
    } catch (error) {
      if (error instanceof BadMessage || !isExpired(original)) throw error;
      console.error(`giving up on ${original.properties.correlationId}:`, error);
      const unchanged = parse(original);
      decide(unchanged, "reject", "The message could not be processed in time", "5.4.7");
      return await forward(unchanged, original);
    }
    await forward(message, original);
  } catch (error) {
    const isFinal = error instanceof BadMessage || isExpired(original);
    console.error(`${isFinal ? "dead-lettering" : "retrying"} ${original.properties.correlationId}:`, error);
    // The text appears in the health assessment, so the passwords of URLs are masked.
    const reason = String(error).slice(0, 1000).replace(/(:\/\/[^\s:/]*:)\S*@/g, "$1***@");
    await (isFinal ? publishOriginal(DEAD, original, { reason, queue: INBOX }) : retry(original, reason));
  }
}

function withTimeout(promise) {
  let timer;
  const timeout = new Promise((_, reject) => {
    timer = setTimeout(() => reject(new Error("handle() timed out")), HANDLE_TIMEOUT_MS);
  });
  return Promise.race([promise, timeout]).finally(() => clearTimeout(timer));
}

function failingSince(original) {
  return Number(original.properties.headers?.["failing-since"]) || Date.now();
}

function isExpired(original) {
  return Date.now() - failingSince(original) > 1000 * (Number(setting("MTAQ_MAX_DELIVERTIME")) || 432000);
}

function forward(message, original) {
  const queue = message.priority >= 5 ? `${OUTBOX}.urgent` : OUTBOX;
  return publish(queue, encode(message), original, { type: "mtaq.outbox.v1" });
}

/** Put the message in a retry queue, where it takes no prefetch slot from other mail. */
function retry(original, failure) {
  const tries = (Number(original.properties.headers?.tries) || 0) + 1;
  const delay = RETRY_DELAYS_S[(tries > 2) + (tries > 10)];
  return publishRetry(`${RETRY}.${delay}s`, original, { tries, failure, "failing-since": failingSince(original) });
}

async function publishRetry(queue, original, headers) {
  headers.redelivered = true;
  if (!hasRetryQueues) {
    await sleep(1000);
    return publishOriginal(INBOX, original, headers);
  }
  if (Date.now() - registeredAt > REGISTER_INTERVAL_MS) {
    // mtaq keeps the stored content of the mail in registered queues, and reports their failures.
    registeredAt = Date.now();
    const names = [RETRY, ...RETRY_DELAYS_S.map((delay) => `${RETRY}.${delay}s`)];
    await send(sharedChannel, "mtaq.queues", encode(names), { persistent: true });
  }
  await publishOriginal(queue, original, headers);
}

function publishOriginal(queue, original, headers) {
  const { type, contentEncoding } = original.properties;
  return publish(queue, original.content, original, { type, contentEncoding, headers });
}

/** Publish a copy of a consumed message, and wait for the broker's confirm. */
async function publish(queue, body, original, options) {
  // Passing messageId on is what lets mtaq discard the duplicate after a crash.
  const { messageId, correlationId } = original.properties;
  const traceparent = original.properties.headers?.traceparent;
  const headers = { ...(traceparent && { traceparent }), ...options.headers };
  const properties = { persistent: true, mandatory: true, messageId, correlationId, ...options, headers };
  if (body.length < LARGE_BYTES) return send(sharedChannel, queue, body, properties);
  try {
    await withChannel((channel) => send(channel, queue, body, properties));
  } catch (error) {
    throw error.code === PRECONDITION_FAILED ? new BadMessage(`too large for RabbitMQ: ${error.message}`) : error;
  }
}

function send(channel, queue, body, properties) {
  return new Promise((resolve, reject) => {
    channel.sendToQueue(queue, body, properties, (error) => (error ? reject(error) : resolve()));
  });
}

async function openChannel() {
  const channel = await connection.createConfirmChannel();
  // RabbitMQ also confirms a message that it returns, so exit before the confirm is handled.
  channel.on("return", ({ fields }) => exit(`the queue ${fields.routingKey} does not exist`));
  return channel;
}

/** Run an operation on a channel of its own, because RabbitMQ closes the channel if it rejects the operation. */
async function withChannel(operation) {
  const channel = await openChannel();
  let closeReason;
  channel.on("error", (error) => (closeReason = error));
  try {
    return await operation(channel);
  } catch (error) {
    throw closeReason ?? error;
  } finally {
    await channel.close().catch(() => {});
  }
}

/** Create the same retry queues as `mtaq script`, unless they exist. */
async function declareRetryQueues() {
  const queues = [[RETRY, DEAD], ...RETRY_DELAYS_S.map((delay) => [`${RETRY}.${delay}s`, RETRY, delay * 1000])];
  let wasCreated = false;
  for (const [name, nextQueue, messageTtl] of queues) {
    if (await withChannel((channel) => channel.checkQueue(name)).catch(() => false)) continue;
    const options = {
      "x-queue-type": "quorum",
      "x-delivery-limit": 1000000,
      "x-dead-letter-exchange": "",
      "x-dead-letter-routing-key": nextQueue,
      "x-dead-letter-strategy": "at-least-once",
      "x-overflow": "reject-publish",
    };
    await withChannel((channel) => channel.assertQueue(name, { durable: true, messageTtl, arguments: options }));
    wasCreated = true;
  }
  if (wasCreated) await sleep(3000); // RabbitMQ loses the messages of a new quorum queue if it crashes right away
}

/** Connect to the first node that responds. Errors never quote the address, because it contains the password. */
async function connect(addresses) {
  for (const address of addresses.split(",")) {
    const match = /^(amqps?):\/\/(?:([^:/]*)(?::([^/]*))?@)?([^/?@]+)(?:\/([^/?]*))?(?:\?(.*))?$/.exec(address.trim());
    if (!match) exit("MTAQ_RABBITMQ_ADDRESS: expected amqp://user:password@host:port/vhost or amqps://...");
    const [, protocol, user = "guest", password = "guest", nodes, vhost, query] = match;
    const { cafile, certfile, keyfile = certfile, ...parameters } = querystring.parse(query);
    const [ca, cert, key] = [cafile, certfile, keyfile].map((path) => path && readFileSync(path));
    const login = { username: querystring.unescape(user), password: querystring.unescape(password) };
    for (const node of nodes.split(";")) {
      const [, hostname, port] = /^\[?(.*?)\]?(?::(\d+))?$/.exec(node.trim());
      try {
        const options = { ca, cert, key, timeout: CONNECT_TIMEOUT_MS, noDelay: true };
        return await amqp.connect({ ...parameters, ...login, protocol, hostname, port, vhost }, options);
      } catch (error) {
        console.error(`cannot connect to ${hostname}: ${error.message || error.code}`);
      }
    }
  }
  exit("no RabbitMQ node is available");
}

async function consume(queue, prefetch) {
  await sharedChannel.prefetch(prefetch);
  await sharedChannel.consume(queue, (original) => {
    if (original === null) exit("RabbitMQ cancelled the consumer");
    replace(original).then(() => sharedChannel.ack(original)).catch(exit);
  });
}

function exit(reason) {
  console.error(reason);
  process.exit(1);
}

async function main() {
  connection = await connect(setting("MTAQ_RABBITMQ_ADDRESS") || "amqp://guest:guest@localhost/");
  connection.on("error", exit).on("close", () => exit("the connection to RabbitMQ was closed"));
  sharedChannel = (await openChannel()).on("error", exit);
  try {
    await declareRetryQueues();
    hasRetryQueues = true;
  } catch (error) {
    console.error(`failed messages will wait in ${INBOX} and can delay other mail: ${error.message}`);
  }
  await consume(INBOX, 20);
  await sleep(1000); // after a crash, the inbox's suspects must be acknowledged before one of them runs again
  // One at a time, so that a message that kills the script takes no other retry with it.
  if (hasRetryQueues) await consume(RETRY, 1);
}

main().catch(exit);
