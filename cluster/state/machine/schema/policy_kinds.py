"""All kinds of record in the table `policies`. Their names are stored, and never change.

A row's key is (kind, scope, name). A *resource* scope is `/`, a folder's path with a final slash,
or a repository id. An *index* scope is a log index in 20 digits, so that it sorts.

Unless a kind says otherwise:

- Only the directory has its rows.
- Deleting or purging a repository leaves its rows, and an undeletion puts them in force again.
- A restore of the cluster brings a row back as it was at the restored moment. The exceptions keep
  later revocations; see cluster/backup/restore/revocations.py.

A restore of single repositories copies no rows. A restore removes a mirror or a webhook together
with all kinds whose name starts with `mirror` or `webhook`, so no other kind may start that way.
"""

from typing import Final

# Settings. `SetPolicy` writes them, deletes them if its record is empty, and adds a history row.

# Key: resource, ref pattern. Record: a serialized quorepo.v1.Rule.
# Restore: later rules are reported, but not applied.
RULE: Final = "rule"

# Key: resource, "". Record: a serialized StoredCallback.
# Restore: gets its later secret and owner. If it was removed or got another URL, it authenticates
# nobody, and is stopped if it has an owner. Later callbacks are reported, but not applied.
CALLBACK: Final = "callback"

# Whether readers may see a repository's earlier states. Without a row they may not.
# Key: repository id, "". Record: the text `closed`, `open to readers` or `open to anyone`.
# Restore: deleted if it was changed later.
PAST: Final = "past"

# Key: `/`, ISSUER/BINDING. Record: a serialized quorepo.v1.Binding.
# Deletion: also with its issuer.
# Restore: deleted if it was changed or removed later.
BINDING: Final = "binding"

# Key: resource, `pull` or `push-HASH` (of the URL). Record: the edge's MirrorRecord as JSON.
# A local index searches its bytes for `"is_sealed":true`.
# Deletion: also by the edge, once its repository can no longer be undeleted.
# Restore: deleted if it was removed later; otherwise paused, as it names an earlier timeline.
MIRROR: Final = "mirror"

# Key: resource, webhook id. Record: a serialized StoredWebhook.
# Deletion: also by the edge, once its repository is purged.
# Restore: deleted if it was removed later, and replaced if it was changed later.
WEBHOOK: Final = "webhook"

# A delivery that an admin skipped.
# Key: the webhook's scope, WEBHOOK_ID/DELIVERY_ID. Record: the byte 1.
# Deletion: with its webhook, also in a restore.
WEBHOOK_SKIP: Final = "webhook skip"

# A folder's move that has begun and not ended.
# Key: the new folder, the old folder. Record: a serialized FolderMove.
# Deletion: by the move's last step.
FOLDER_MOVE: Final = "folder move"

# Progress. Each row has the key of its mirror or webhook, and is deleted with it, also in a
# restore. The history does not record these rows.

# Record: the `State` of rpc/features/mirrors/records.py as JSON. Apply and local indexes search its
# bytes, as for `"is_evicted":true`, so it must have no spaces between tokens.
MIRROR_STATE: Final = "mirror state"

# Record: the log index of the last request for a run, in decimal.
MIRROR_ASKED: Final = "mirror asked"

# Record: the packed event cursor (rpc/edge/events/event_cursors.py) where delivery continues.
WEBHOOK_CURSOR: Final = "webhook cursor"

# Record: a serialized WebhookState. A local index needs `is_routine` first, if it is set.
WEBHOOK_STATE: Final = "webhook state"

# Details of users and credentials.

# Key: `/`, the fingerprint in upper-case hex. Record: the certificate.
# Deletion: with its credential, also in a restore.
# Restore: gets its later revocations. If they cannot be read, the credential is removed.
OPENPGP_CERTIFICATE: Final = "openpgp certificate"

# Leads from a key or subkey to its certificate.
# Key: `/`, KEY_ID/FINGERPRINT. Record: the credential's digest, which is the raw fingerprint.
# Deletion: with its credential, also in a restore.
OPENPGP_KEY: Final = "openpgp key"

# Since when a user has had a valid credential without a gap. Without a row: always.
# Key: `/`, user. Record: log time in decimal milliseconds; a rewind caps it at the new log time.
# Deletion: with its user, also in a restore.
VALID_SINCE: Final = "valid since"

# A session of the web pages that was signed out. `SetPolicy` writes it.
# Key: `/`, END/DIGEST: the cookie's expiry in 20 digits of milliseconds, and its SHA-256.
# Record: the byte 1.
# Deletion: from level 17, by a later sign-out once the cookie has expired.
# Restore: later sign-outs are added.
SIGN_OUT: Final = "sign-out"

# Marks a user's `admin` on a repository as its creator's grant (lookups/creators.py).
# Key: repository id, "". Record: the user's name.
# Deletion: by the next `SetGrant` for that user on the repository.
CREATOR: Final = "creator"

# Details of the history.

# Key: index of the entry that set the rule, "". Record: as for RULE.
# Deletion: by `CutHistory`, with that entry's row of `access_history`.
RULE_VERSION: Final = "rule version"

# An actor's readable name in one entry, in any group.
# Key: index, actor. Record: UTF-8 text.
# Deletion: by `CutHistory`, once the history is truncated up to that entry.
ACTOR_LABEL: Final = "actor label"

# The stored token with which a request was made, from level 17, in any group.
# Key: index, the request id in hex. Record: the token's id.
# Deletion: as for ACTOR_LABEL.
ACTOR_TOKEN: Final = "actor token"  # noqa: S105

# One occasion on which log time was set back, in every group.
# Key: `/`, the rewind's number in 10 digits. Record: a serialized Rewind.
# Deletion: never.
REWIND: Final = "rewind"

# Progress in a storage group.

# A purged repository that still has rows.
# Key: repository id, "". Record: the digest in `removed_packs` at which the purge continues.
# Deletion: by the purge's last entry.
UNFINISHED_PURGE: Final = "unfinished purge"

# The last entry with `Command.after_large_entry`.
# Key: `/`, "". Record: its log index in decimal.
# Deletion: never.
LARGE_ENTRY: Final = "large entry"
