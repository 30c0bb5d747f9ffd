// The end of an import, for callers who do not want to poll and read its state.
import type { Client } from "./client.js";
import { QuorepoError } from "./errors.js";
import { type LongRunningOperation, LongRunningOperation_State as State } from "./gen/api.js";
import type { Reason } from "./gen/tables.js";

const WAIT_S = 20; // of one call

/** Waits until an import has created its repository. Throws for any other end. */
export async function waitForImport(
  client: Client,
  name: string,
  { signal }: { signal?: AbortSignal } = {},
): Promise<LongRunningOperation> {
  for (;;) {
    const { operation } = await client.import.waitOperation({ name, timeoutS: WAIT_S }, { signal }).catch((error) => {
      // The import continues without us.
      throw error instanceof QuorepoError ? Object.assign(error, { conclusion: "unknown" }) : error;
    });
    if (operation!.state === State.DONE) return operation!;
    if (operation!.state !== State.RUNNING) throw errorOf(operation!);
  }
}

function errorOf({ state, path, errorReason, errorMessage, requestId }: LongRunningOperation): QuorepoError {
  const [reason, message] =
    state === State.CANCELLED
      ? ["REJECTED", `the import of '${path}' was cancelled`]
      : [errorReason || "OUTCOME_UNKNOWN", errorMessage || `the import's state is ${state}`];
  const error = new QuorepoError(message, reason as Reason, reason === "OUTCOME_UNKNOWN" ? "unknown" : "rejected");
  return Object.assign(error, { requestId });
}
