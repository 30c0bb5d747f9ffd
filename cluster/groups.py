"""The numbers of the Raft groups. Imports nothing, so that the command line can use it."""

GROUP_DIRECTORY = 0  # paths, users, rules and members
GROUP_STORAGE = 1  # the repositories' refs and packs
GROUPS = (GROUP_DIRECTORY, GROUP_STORAGE)
