// One node of the cluster: its Connect transport, and whether it still answers.
import * as http from "node:http";
import * as https from "node:https";
import { setTimeout as sleep } from "node:timers/promises";
import type { Transport } from "@connectrpc/connect";
import { createConnectTransport } from "@connectrpc/connect-node";

const LOOPBACK = /^(localhost|127(\.\d+){3}|\[::1\])$/;

/** Whether the node refused the connection, and so got no request. */
export const wasRefused = (error: any): boolean =>
  !!error && (error.code === "ECONNREFUSED" || wasRefused(error.cause));

export class Node {
  readonly url: string;
  readonly transport: Transport;
  /** False: the node is probed before it gets a request, so that its silence leaves no doubt. */
  answers = false;

  constructor(endpoint: string, allowPlainHttp: boolean, private readonly tls: object) {
    const url = URL.canParse(endpoint) ? new URL(endpoint) : undefined;
    if (!url || !/^https?:$/.test(url.protocol) || url.username || url.password) {
      throw new TypeError("an endpoint is an http or https URL without a user and a password");
    }
    if (url.protocol === "http:" && !LOOPBACK.test(url.hostname) && !allowPlainHttp) {
      throw new TypeError(`${url.origin} would get the token unencrypted: use https or allowPlainHttp`);
    }
    this.url = url.origin + url.pathname.replace(/\/$/, "");
    const options = { baseUrl: this.url, httpVersion: "1.1", nodeOptions: tls } as const;
    this.transport = createConnectTransport(options);
  }

  /** Rejects unless the node answers within this time. */
  probe(timeoutMs: number, signal: AbortSignal): Promise<void> {
    const { get } = this.url.startsWith("https:") ? https : http;
    return new Promise((resolve, reject) => {
      const request = get(`${this.url}/healthz`, { ...this.tls, signal }, (response) => {
        const status = response.resume().statusCode ?? 0;
        if (status < 500) resolve();
        else reject(new Error(`HTTP ${status}`)); // of a proxy whose node is gone
      });
      const silence = () => request.destroy(new Error(`silent for ${timeoutMs} ms`));
      const timer = setTimeout(silence, timeoutMs);
      request.on("error", reject).on("close", () => clearTimeout(timer));
    });
  }

  /** Aborts an attempt, however long it may work, once the node has been silent for this time. */
  async watch(silenceMs: number, attempt: AbortController): Promise<void> {
    while (!attempt.signal.aborted) {
      try {
        await sleep(silenceMs / 2, undefined, { signal: attempt.signal, ref: false });
        await this.probe(silenceMs / 2, attempt.signal);
      } catch (error) {
        // A node that stops takes no new connection, but finishes its calls.
        if (!wasRefused(error)) attempt.abort(error);
      }
    }
  }
}
