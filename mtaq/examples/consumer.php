<?php
// A consumer script for PHP 8.1 or later, which forwards mail from the inbox to the outbox.
// See docs/guide/consumer-contract.md.
//
//   apt install php-cli php-curl php-amqplib
//   php consumer.php
//
// It reads MTAQ_RABBITMQ_ADDRESS, MTAQ_MAX_DELIVERTIME and, to fetch content, CONSOLE_URL and CONSOLE_TOKEN. Add _FILE to
// a name to read its value from a file. It exits when the connection is lost, so run it under Docker or systemd.
require "PhpAmqpLib/autoload.php";  // with Composer: vendor/autoload.php

use PhpAmqpLib\Channel\AMQPChannel;
use PhpAmqpLib\Connection\AMQPStreamConnection;
use PhpAmqpLib\Exception\AMQPProtocolChannelException;
use PhpAmqpLib\Exception\AMQPTimeoutException;
use PhpAmqpLib\Message\AMQPMessage;
use PhpAmqpLib\Wire\AMQPTable;

const INBOX = "inbox";
const OUTBOX = "outbox";
const DEAD = "dead";
const TIMEOUT_S = 60;
const CONNECT_TIMEOUT_S = 10;
// RabbitMQ's own setting applies if it is lower (60 by default). No heartbeats are sent while handle() runs, so it must
// return within twice that time.
const HEARTBEAT_S = 300;

/** Trying this message again would not help. */
class BadMessage extends Exception {}

/** Your code goes here. Returning delivers the message, and any exception other than BadMessage retries it. */
function handle(stdClass $message): void
{
    // edit_content($message, fn($content) => preg_replace('/^Subject: /im', "Subject: [EXTERNAL] ", $content, 1));
    // if ($message->recipient === "all@example.com") decide($message, "hold", "Needs approval");
    if (setting("CONSOLE_TOKEN")) {
        $hash = hash_init("sha256");
        hash_update_stream($hash, fetch_content($message));
        $message->{"content-sha256"} = hash_final($hash);
    }
}

// Functions for handle().

/** Make mtaq "reject", "discard" or "hold" this copy instead of delivering it. The first decision counts. */
function decide(stdClass $message, string $action, string $reason = "", ?string $status = null): void
{
    $message->{"mtaq:decision"} ??= array_filter(["action" => $action, "reason" => to_utf8($reason), "status" => $status]);
    $message->seen = "mtaq:decision";  // mtaq 0.3 then dead-letters the copy instead of delivering it
}

/** Replace the raw headers and body with the string that $edit($content) returns, wherever they are stored. */
function edit_content(stdClass $message, callable $edit): void
{
    $is_stored = !isset($message->mime) && !isset($message->{"mime-base64"});
    $before = read_raw_content($message);
    $after = $edit($before);
    if (!is_string($after)) {
        throw new TypeError("the function passed to edit_content() must return the content");
    }
    if ($after === $before) {
        return;
    }
    $body = strstr($after, "\r\n\r\n");
    $has_inline_header = isset($message->{"mime-header"}) || isset($message->{"mime-header-base64"});
    $keeps_body = $is_stored && $has_inline_header && $body !== false && $body === strstr($before, "\r\n\r\n");
    foreach ($is_stored ? ["mime-header", "mime-header-base64"] : ["mime", "mime-base64"] as $name) {
        unset($message->$name);
    }
    if ($is_stored && !$keeps_body) {
        unset($message->key);
    }
    [$name, $bytes] = $keeps_body ? ["mime-header", strstr($after, "\r\n\r\n", true) . "\r\n\r\n"] : ["mime", $after];
    if (mb_check_encoding($bytes, "UTF-8")) {
        $message->$name = $bytes;
    } else {
        $message->{"$name-base64"} = base64_encode($bytes);
    }
}

/** Return the headers and body as a stream, as they would be delivered. Large content is kept in a temporary file. */
function fetch_content(stdClass $message)
{
    $token = setting("CONSOLE_TOKEN") ?: throw new Exception("cannot fetch the content: CONSOLE_TOKEN is not set");
    $content = fopen("php://temp", "w+");
    $request = curl_init((setting("CONSOLE_URL") ?: "http://localhost:8485") . "/api/v1/content");
    curl_setopt_array($request, [
        CURLOPT_POSTFIELDS => encode($message),
        CURLOPT_HTTPHEADER => ["Authorization: Bearer $token", "Content-Type: application/json"],
        CURLOPT_WRITEFUNCTION => fn($request, $chunk) => fwrite($content, $chunk),
        CURLOPT_TIMEOUT => TIMEOUT_S,
    ]);
    if (!curl_exec($request)) {
        throw new Exception("cannot fetch the content: " . curl_error($request));
    }
    rewind($content);
    $status = curl_getinfo($request, CURLINFO_RESPONSE_CODE);
    if ($status !== 200) {
        $reason = "cannot fetch the content: " . fread($content, 900);
        throw in_array($status, [410, 413, 422]) ? new BadMessage($reason) : new Exception($reason);
    }
    return $content;
}

function setting(string $name): string
{
    $path = getenv("{$name}_FILE");
    return $path ? trim(file_get_contents($path) ?: throw new Exception("cannot read $path")) : (string) getenv($name);
}

// Content and JSON.

/** Return the content without `headers` edits and templates, which delivery applies later. */
function read_raw_content(stdClass $message): string
{
    if (isset($message->mime)) {
        $problem = "cannot edit the content: mime is an object, so edit its properties";
        return is_string($message->mime) ? $message->mime : throw new BadMessage($problem);
    }
    if (isset($message->{"mime-base64"})) {
        return base64_decode($message->{"mime-base64"});
    }
    $names = ["envelope", "recipient", "body", "key", "mime-header", "mime-header-base64"];
    return stream_get_contents(fetch_content((object) array_intersect_key((array) $message, array_flip($names))));
}

function parse(AMQPMessage $original): stdClass
{
    $body = $original->getBody();
    $is_compressed = $original->has("content_encoding") && $original->get("content_encoding") === "gzip";
    $message = json_decode($is_compressed ? gzdecode($body) : $body, flags: JSON_BIGINT_AS_STRING);
    return $message instanceof stdClass ? $message : throw new BadMessage("expected a JSON object");
}

function encode(stdClass|array $value): string
{
    // Escapes would make a large message exceed RabbitMQ's size limit.
    $unescaped = JSON_UNESCAPED_SLASHES | JSON_UNESCAPED_UNICODE | JSON_UNESCAPED_LINE_TERMINATORS;
    return json_encode($value, JSON_THROW_ON_ERROR | JSON_PRESERVE_ZERO_FRACTION | $unescaped);
}

function to_utf8(string $text): string
{
    return mb_convert_encoding($text, "UTF-8", "UTF-8");
}

// The queues.

const RETRY = INBOX . ".retry";
const RETRY_DELAYS_S = [5, 30, 300];
const REGISTER_INTERVAL_S = 300;
const IDLE_CHECK_S = 20;
const PRECONDITION_FAILED = 406;

/** The broker has failed, so the script exits and leaves the message in its queue. */
class BrokerError extends Exception {}

/** Publish what replaces a consumed message: its copy for the outbox, a retry or a dead letter. */
function replace(AMQPMessage $original): void
{
    $id = $original->get_properties()["correlation_id"] ?? "a message";
    // The script may have died because of this message, so it must not come first after every restart. Queue scans and
    // other messages' crashes raise the count too, so it first gets a fresh count, as a suspect that runs alone.
    $was_interrupted = (int) read_header($original, "x-delivery-count") >= 2;
    if ($was_interrupted && read_header($original, "crashes") === null) {
        $names = ["tries", "failure", "failing-since"];
        $kept = array_filter(array_combine($names, array_map(fn($name) => read_header($original, $name), $names)));
        publish_retry(RETRY, $original, $kept + ["crashes" => 0]);
        return;
    }
    try {
        if ($was_interrupted) {
            $reason = "the script stopped repeatedly before it had finished with this message";
            throw is_expired($original) ? new BadMessage($reason) : new Exception($reason);
        }
        $message = parse($original);
        try {
            handle($message);
        } catch (Throwable $error) {
            if ($error instanceof BadMessage || !is_expired($original)) {
                throw $error;
            }
            error_log("giving up on $id: " . describe($error));
            $message = parse($original);
            decide($message, "reject", "The message could not be processed in time", "5.4.7");
        }
        $queue = ($message->priority ?? 0) >= 5 ? OUTBOX . ".urgent" : OUTBOX;
        publish($queue, encode($message), $original, ["type" => "mtaq.outbox.v1"]);
    } catch (BrokerError $error) {
        throw $error;
    } catch (Throwable $error) {
        $is_final = $error instanceof BadMessage || is_expired($original);
        $reason = describe($error);
        error_log(($is_final ? "dead-lettering" : "retrying") . " $id: $reason ({$error->getFile()}:{$error->getLine()})");
        $is_final ? publish_original(DEAD, $original, ["reason" => $reason, "queue" => INBOX]) : retry($original, $reason);
    }
}

/** Return the type and text of an error. It appears in the health assessment, so the passwords of URLs are masked. */
function describe(Throwable $error): string
{
    $text = preg_replace('~(://[^\s:/]*:)\S*@~', '$1***@', $error->getMessage());
    return to_utf8(substr(get_debug_type($error) . ": $text", 0, 1000));
}

function read_header(AMQPMessage $original, string $name): mixed
{
    return $original->has("application_headers") ? $original->get("application_headers")->getNativeData()[$name] ?? null : null;
}

/** Return the time of the message's first failure, in Unix milliseconds. */
function failing_since(AMQPMessage $original): int
{
    return (int) read_header($original, "failing-since") ?: time() * 1000;
}

function is_expired(AMQPMessage $original): bool
{
    return time() - failing_since($original) / 1000 > ((float) setting("MTAQ_MAX_DELIVERTIME") ?: 432000);
}

/** Put the message in a retry queue, where it takes no prefetch slot from other mail. */
function retry(AMQPMessage $original, string $failure): void
{
    $tries = (int) read_header($original, "tries") + 1;
    $delay = RETRY_DELAYS_S[($tries > 2) + ($tries > 10)];
    $headers = ["tries" => $tries, "failure" => $failure, "failing-since" => failing_since($original)];
    publish_retry(RETRY . ".{$delay}s", $original, $headers);
}

function publish_retry(string $queue, AMQPMessage $original, array $headers): void
{
    global $has_retry_queues;
    static $registered_at = 0;
    $headers["redelivered"] = true;
    if (!$has_retry_queues) {
        usleep(200_000);
        publish_original(INBOX, $original, $headers);
        return;
    }
    if (time() - $registered_at > REGISTER_INTERVAL_S) {
        // mtaq keeps the stored content of the mail in registered queues, and reports their failures.
        $registered_at = time();
        $names = [RETRY, ...array_map(fn($delay) => RETRY . ".{$delay}s", RETRY_DELAYS_S)];
        send("mtaq.queues", encode($names), [], mandatory: false);
    }
    publish_original($queue, $original, $headers);
}

function publish_original(string $queue, AMQPMessage $original, array $headers): void
{
    $properties = array_intersect_key($original->get_properties(), array_flip(["type", "content_encoding"]));
    publish($queue, $original->getBody(), $original, $properties, $headers);
}

/** Publish a copy of a consumed message, and wait for the broker's confirm. */
function publish(string $queue, string $body, AMQPMessage $original, array $properties, array $headers = []): void
{
    // Passing message_id on is what lets mtaq discard the duplicate after a crash.
    $properties += array_intersect_key($original->get_properties(), array_flip(["message_id", "correlation_id"]));
    $headers += array_filter(["traceparent" => read_header($original, "traceparent")]);
    send($queue, $body, $properties + ["application_headers" => new AMQPTable($headers)]);
}

function send(string $queue, string $body, array $properties, bool $mandatory = true): void
{
    $properties["delivery_mode"] = AMQPMessage::DELIVERY_MODE_PERSISTENT;
    try {
        $channel = side_channel();
        $channel->basic_publish(new AMQPMessage($body, $properties), "", $queue, $mandatory);
        $channel->wait_for_pending_acks_returns(TIMEOUT_S);
    } catch (Exception $error) {
        $is_too_large = $error instanceof AMQPProtocolChannelException && $error->getCode() === PRECONDITION_FAILED;
        throw $is_too_large
            ? new BadMessage("too large for RabbitMQ: {$error->getMessage()}")
            : new BrokerError("cannot publish to $queue: {$error->getMessage()}");
    }
}

/** Return the channel for publishing and declaring. RabbitMQ closes it after an error, so it is not the consumer's. */
function side_channel(): AMQPChannel
{
    global $connection;
    static $channel = null;
    if (!$channel?->is_open()) {
        $channel = $connection->channel();
        $channel->confirm_select();
        // RabbitMQ also confirms a message that it returns.
        $channel->set_return_listener(fn() => throw new Exception("the queue does not exist"));
        $channel->set_nack_handler(fn() => throw new Exception("RabbitMQ rejected the message"));
    }
    return $channel;
}

/** Create the same retry queues as `mtaq script`, unless they exist. */
function declare_retry_queues(): void
{
    $queues = [RETRY => ["x-dead-letter-routing-key" => DEAD]];
    foreach (RETRY_DELAYS_S as $delay) {
        $queues[RETRY . ".{$delay}s"] = ["x-dead-letter-routing-key" => RETRY, "x-message-ttl" => $delay * 1000];
    }
    $was_created = false;
    foreach ($queues as $name => $arguments) {
        try {
            side_channel()->queue_declare($name, passive: true);
        } catch (AMQPProtocolChannelException) {
            $arguments += [
                "x-queue-type" => "quorum",
                "x-delivery-limit" => 1000000,
                "x-dead-letter-exchange" => "",
                "x-dead-letter-strategy" => "at-least-once",
                "x-overflow" => "reject-publish",
            ];
            side_channel()->queue_declare($name, durable: true, auto_delete: false, arguments: new AMQPTable($arguments));
            $was_created = true;
        }
    }
    if ($was_created) {
        sleep(3);  // RabbitMQ loses the messages of a new quorum queue if it crashes right away
    }
}

/** Connect to the first node that responds. Errors never quote the address, because it contains the password. */
function connect(string $addresses): AMQPStreamConnection
{
    $pattern = '~^(amqps?)://(?:([^:/]*)(?::([^/]*))?@)?([^/?@]+)(?:/([^/?]*))?(?:\?(.*))?$~';
    foreach (explode(",", $addresses) as $address) {
        if (!preg_match($pattern, trim($address), $match, PREG_UNMATCHED_AS_NULL)) {
            throw new Exception("MTAQ_RABBITMQ_ADDRESS: expected amqp://user:password@host:port/vhost or amqps://...");
        }
        [, $scheme, $user, $password, $nodes, $vhost, $query] = $match;
        parse_str($query ?? "", $files);
        $tls = array_filter([
            "verify_peer" => true,
            "crypto_method" => STREAM_CRYPTO_METHOD_TLS_CLIENT,
            "cafile" => $files["cafile"] ?? null,
            "local_cert" => $files["certfile"] ?? null,
            "local_pk" => $files["keyfile"] ?? null,
        ]);
        foreach (explode(";", $nodes) as $node) {
            preg_match('~^(.*?)(?::(\d+))?$~', trim($node), $parts);
            try {
                return new AMQPStreamConnection(
                    $parts[1],
                    $parts[2] ?? ($scheme === "amqps" ? 5671 : 5672),
                    rawurldecode($user ?? "guest"),
                    rawurldecode($password ?? "guest"),
                    ($vhost ?? "") === "" ? "/" : rawurldecode($vhost),
                    connection_timeout: CONNECT_TIMEOUT_S,
                    read_write_timeout: TIMEOUT_S,
                    context: stream_context_create($scheme === "amqps" ? ["ssl" => $tls] : []),
                    heartbeat: HEARTBEAT_S,
                    channel_rpc_timeout: TIMEOUT_S,
                );
            } catch (Exception $error) {
                error_log("cannot connect to $parts[1]: {$error->getMessage()}");
            }
        }
    }
    throw new Exception("no RabbitMQ node is available");
}

function consume(AMQPChannel $channel, string $queue, int $prefetch): void
{
    $channel->basic_qos(0, $prefetch, false);
    $channel->basic_consume($queue, callback: function (AMQPMessage $original) {
        replace($original);
        $original->ack();
    });
}

// A stack trace could show the broker's password.
set_exception_handler(function (Throwable $error) {
    error_log(describe($error));
    exit(1);
});
$connection = connect(setting("MTAQ_RABBITMQ_ADDRESS") ?: "amqp://guest:guest@localhost/");
try {
    declare_retry_queues();
    $has_retry_queues = true;
} catch (AMQPProtocolChannelException $error) {
    error_log("failed messages will wait in " . INBOX . " and can delay other mail: {$error->getMessage()}");
    $has_retry_queues = false;
}
$channel = $connection->channel();
consume($channel, INBOX, 20);
if ($has_retry_queues) {
    consume($channel, RETRY, 1);  // new mail then waits for at most one retry
}
while (true) {
    try {
        $channel->wait(timeout: IDLE_CHECK_S);
    } catch (AMQPTimeoutException) {
        // php-amqplib takes its own heartbeats for a sign of life, so send a request that the broker must answer.
        $channel->basic_qos(0, 1, false);
    }
}
