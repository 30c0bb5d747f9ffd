"""Shell scripts with the git commands by which CI runners check a commit out.

Each follows its recipe in docs/mirrors.md, prints the URL that it fetches from, and
ends in the work tree, with the credential that the job's own steps have.
They read FORGE, ORG, CLUSTER, TOKEN, REF and SHA.
"""

import tomllib

from support.forge_page import code_under

# actions/checkout sets a header for one host, and works in a HOME with only `.gitconfig`.
_ACTIONS = """
(
  mkdir temporary; cp .gitconfig temporary; HOME=$PWD/temporary
  git init --object-format=sha1 app; cd app
  git remote add origin "$FORGE/$ORG/app"
  header="AUTHORIZATION: basic $(printf %s "x-access-token:$TOKEN" | base64 -w0)"
  git config --file ~/credentials "http.$FORGE/.extraheader" "$header"
  git config "includeIf.gitdir:$PWD/.git.path" ~/credentials
  git lfs install --local
  git -c protocol.version=2 fetch --no-tags --prune --no-recurse-submodules --depth=1 \
    origin "+$SHA:refs/remotes/job"
  git lfs fetch origin refs/remotes/job
  git checkout --force refs/remotes/job
  git config --global include.path ~/credentials
  git submodule sync --recursive
  git -c protocol.version=2 submodule update --init --force --depth=1 --recursive
)
cd app
git remote get-url origin
"""

# The hooks share a shell with the checkout, but not with the job's script.
_GITLAB = """
with_token=http://gitlab-ci-token:$TOKEN@${{FORGE#http://}}
export CI_SERVER_URL=$FORGE CI_JOB_TOKEN=$TOKEN CI_PROJECT_PATH=$ORG/app
export CI_REPOSITORY_URL=$with_token/$ORG/app.git {environment}
(
  {pre_get_sources_script}
  export GIT_LFS_SKIP_SMUDGE=1
  git init --object-format=sha1 app; cd app
  {remote}
  git -c http.userAgent=gitlab-runner fetch origin --no-recurse-submodules \
    "+$SHA:refs/pipelines/7" "+$REF:refs/remotes/job" --depth 20 --prune --quiet
  git checkout -f -q "$SHA"
  git lfs pull
  git submodule init
  git submodule sync --recursive
  git -c "$for_submodules" submodule update --init --recursive --depth 20
  git -c "$for_submodules" submodule foreach --recursive 'git lfs pull'
  {post_get_sources_script}
)
cd app
"""
_OLD_REMOTE = """
git remote add origin "$CI_REPOSITORY_URL"
for_submodules=url.$with_token.insteadOf=$FORGE
"""
_NEW_REMOTE = """
if [ "$FF_GIT_URLS_WITHOUT_TOKENS" = true ]; then
  git config -f ~/external "credential.$FORGE.username" gitlab-ci-token
  git config -f ~/external "credential.$FORGE.helper" '!f() { echo password=$CI_JOB_TOKEN; }; f'
else
  git config -f ~/external "url.$CI_REPOSITORY_URL.insteadOf" "$FORGE/$ORG/app.git"
  git config -f ~/external "url.$with_token.insteadOf" "$FORGE"
fi
git config credential.interactive never
git config include.path ~/external
git remote add origin "$FORGE/$ORG/app.git"
for_submodules=include.path=$HOME/external
"""

# The git plugin's askpass ignores the host, and its checkout has no credential.
_JENKINS = """
printf '#!/bin/sh\ncase "$1" in Username*) echo job;; Password*) echo $TOKEN;; esac' > askpass
chmod +x askpass; export GIT_ASKPASS=$PWD/askpass
git init --object-format=sha1 app; cd app
git fetch --tags --force --progress -- "$FORGE/$ORG/app.git" '+refs/heads/*:refs/remotes/origin/*'
git config remote.origin.url "$FORGE/$ORG/app.git"
git fetch --tags --force --progress -- "$FORGE/$ORG/app.git" "+$REF:refs/remotes/job"
GIT_ASKPASS= GIT_LFS_SKIP_SMUDGE=1 git checkout -f "$SHA"
git lfs pull origin
git submodule init
git submodule sync
git submodule update --init --recursive
git remote get-url origin
"""


def _gitlab(remote):
    recipe = code_under("GitLab Runner").replace("https://git.example", "$CLUSTER")
    (runner,) = tomllib.loads(recipe)["runners"]
    environment = " ".join(runner.pop("environment"))
    return _GITLAB.format(remote=remote, environment=environment, **runner)


RUNNERS = {
    "actions": code_under("GitHub Actions") + _ACTIONS,
    "old-gitlab": _gitlab(_OLD_REMOTE),
    "new-gitlab": _gitlab(_NEW_REMOTE),
    "jenkins": code_under("Jenkins") + _JENKINS,
}
