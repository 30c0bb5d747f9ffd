// A request that sets a field with `[(level) = N]` goes to `METHODAtLevelN`, which an older node
// refuses. rpc/common/option_levels.py does the same for Python.
import { getOption } from "@bufbuild/protobuf";
import type { DescMethod, Message } from "@bufbuild/protobuf";
import { isReflectMessage, reflect, type ReflectMessage } from "@bufbuild/protobuf/reflect";
import { level } from "./gen/api.js";

/** Returns the method under the name that the request's options need. */
export function atLevel<M extends DescMethod>(method: M, request?: Message): M {
  const needed = request ? levelOf(reflect(method.input, request)) : 0;
  return needed ? { ...method, name: `${method.name}AtLevel${needed}` } : method;
}

function levelOf(message: ReflectMessage): number {
  let needed = 0;
  for (const field of message.fields.filter((field) => message.isSet(field))) {
    needed = Math.max(needed, getOption(field, level));
    if (!field.message) continue;
    const value: any = message.get(field);
    for (const inner of isReflectMessage(value) ? [value] : value.values()) {
      needed = Math.max(needed, levelOf(inner));
    }
  }
  return needed;
}
