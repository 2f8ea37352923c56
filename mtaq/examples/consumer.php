<?php
// A consumer script for PHP 8.1 or later, which forwards mail from the inbox to the outbox.
// See docs/guide/consumer-contract.md.
//
//   apt install php-cli php-curl php-amqplib
//   php consumer.php
//
// It reads MTAQ_RABBITMQ_ADDRESS and, to fetch content, CONSOLE_URL and CONSOLE_TOKEN. Add _FILE to a name to read its
// value from a file. It exits when the connection is lost, so run it under Docker or systemd.
require "PhpAmqpLib/autoload.php";  // with Composer: vendor/autoload.php

use PhpAmqpLib\Connection\AMQPStreamConnection;
use PhpAmqpLib\Message\AMQPMessage;
use PhpAmqpLib\Wire\AMQPTable;

const RETRY_DELAY_S = 5;
const TIMEOUT_S = 60;

/** Trying this message again would not help. */
class BadMessage extends Exception {}

/** Your code goes here. Any exception other than BadMessage retries the message. */
function handle(stdClass $message): void
{
    if (setting("CONSOLE_TOKEN")) {
        $hash = hash_init("sha256");
        hash_update_stream($hash, fetch_content($message));
        $message->{"content-sha256"} = hash_final($hash);
    }
}

/** Return the headers and body as a stream, wherever they are stored. Large content is kept in a temporary file. */
function fetch_content(stdClass $message)
{
    $content = fopen("php://temp", "w+");
    $request = curl_init((setting("CONSOLE_URL") ?: "http://localhost:8485") . "/api/v1/content");
    curl_setopt_array($request, [
        CURLOPT_POSTFIELDS => encode($message),
        CURLOPT_HTTPHEADER => ["Authorization: Bearer " . setting("CONSOLE_TOKEN"), "Content-Type: application/json"],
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
    return $path ? trim(file_get_contents($path)) : (string) getenv($name);
}

function parse(AMQPMessage $original): stdClass
{
    $body = $original->getBody();
    $is_compressed = $original->has("content_encoding") && $original->get("content_encoding") === "gzip";
    $message = json_decode($is_compressed ? gzdecode($body) : $body);
    return $message instanceof stdClass ? $message : throw new BadMessage("expected a JSON object");
}

function encode(stdClass $message): string
{
    return json_encode($message, JSON_THROW_ON_ERROR | JSON_PRESERVE_ZERO_FRACTION | JSON_UNESCAPED_UNICODE);
}

/** Publish a copy of a consumed message, and wait for the broker's confirm. */
function publish(string $queue, string $body, AMQPMessage $original, array $properties, array $headers = []): void
{
    // Passing message_id on is what lets mtaq discard the duplicate after a crash.
    $properties += array_intersect_key($original->get_properties(), array_flip(["message_id", "correlation_id"]));
    if ($original->has("application_headers")) {
        $headers += array_intersect_key($original->get("application_headers")->getNativeData(), ["traceparent" => 0]);
    }
    $properties["application_headers"] = new AMQPTable($headers);
    $properties["delivery_mode"] = AMQPMessage::DELIVERY_MODE_PERSISTENT;
    $original->getChannel()->basic_publish(new AMQPMessage($body, $properties), "", $queue, mandatory: true);
    $original->getChannel()->wait_for_pending_acks_returns(TIMEOUT_S);
}

function forward(AMQPMessage $original): void
{
    try {
        $message = parse($original);
        handle($message);
    } catch (BadMessage $error) {
        $properties = array_intersect_key($original->get_properties(), array_flip(["type", "content_encoding"]));
        $headers = ["reason" => $error->getMessage(), "queue" => "inbox"];
        publish("dead", $original->getBody(), $original, $properties, $headers);
        $original->ack();
        return;
    } catch (Exception $error) {
        error_log("retrying a message: {$error->getMessage()}");
        sleep(RETRY_DELAY_S);
        $original->nack(requeue: true);
        return;
    }
    $queue = ($message->priority ?? 0) >= 5 ? "outbox.urgent" : "outbox";
    publish($queue, encode($message), $original, ["type" => "mtaq.outbox.v1"]);
    $original->ack();
}

$address = array_map("rawurldecode", parse_url(setting("MTAQ_RABBITMQ_ADDRESS") ?: "amqp://guest:guest@localhost/"));
$connection = new AMQPStreamConnection(
    $address["host"],
    $address["port"] ?? 5672,
    $address["user"],
    $address["pass"],
    substr($address["path"] ?? "", 1) ?: "/",
);
$channel = $connection->channel();
$channel->confirm_select();
// RabbitMQ also confirms a message that it returns.
$channel->set_return_listener(fn($code, $text, $exchange, $queue) => throw new Exception("the queue $queue does not exist"));
$channel->set_nack_handler(fn() => throw new Exception("RabbitMQ rejected a message"));
$channel->basic_qos(0, 20, false);
$channel->basic_consume("inbox", callback: forward(...));
$channel->consume();
