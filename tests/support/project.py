"""Runs the commands of a guide in a folder, as its reader would."""

import os
import shlex
import shutil
import subprocess

from tests.support.node import installed

# As in an installed program, the current folder is not on the path.
_IN_PROJECT = (
    "import os, runpy, sys; sys.path.remove(''); os.chdir(sys.argv.pop(1)); "
    "runpy.run_module(sys.argv.pop(1), run_name='__main__')"
)


class Project:
    """The reader's folder and terminal."""

    def __init__(self, folder, page, run_child):
        self.folder = folder
        self._run_child = run_child
        self._lines = []
        self.go_on_to(page)

    def go_on_to(self, page):
        """Add the commands and variables of the guide's next page."""
        self.page = page
        self._lines += [line for block in page.commands for line in block.replace("\\\n", "").splitlines()]
        self._env = dict(shlex.split(line)[1].split("=", 1) for line in self._lines if line.startswith("export "))

    def _line(self, beginning):
        (line,) = [line for line in self._lines if line.startswith(beginning)]
        return line

    def start(self, beginning, *more, with_variables=True):
        """Start the one command of the guide that begins like this, by default with the guide's variables."""
        words = shlex.split(self._line(beginning).partition(" > ")[0])
        env = dict([words.pop(0).split("=")]) if "=" in words[0] else {}
        module = words[0].replace("-", "_")
        exported = self._env if with_variables else {}
        return self._run_child(_IN_PROJECT, str(self.folder), module, *words[1:], *more, **exported, **env)

    def start_command(self, program, *arguments):
        """Start a command that is not in the guide, with the guide's variables."""
        return self._run_child(_IN_PROJECT, str(self.folder), program.replace("-", "_"), *arguments, **self._env)

    def run(self, beginning, *more, with_variables=True):
        return "\n".join(self.start(beginning, *more, with_variables=with_variables).output(200))

    def install_libraries(self):
        # A link would not do: the web server follows none that leads out of its folder.
        shutil.copytree(installed("node_modules/centrifuge"), self.folder / "static/node_modules/centrifuge")
        (self.folder / "static/node_modules/.bin").symlink_to(installed("node_modules/.bin"))

    def compile_page(self):
        """The errors of TypeScript."""
        schema = self.folder / self._line("zzol-relay schema").partition(" > ")[2]
        schema.write_text(self.run("zzol-relay schema"))
        made = self._npx("json2ts")
        assert made.returncode == 0, made.stderr
        compiled = self._npx("tsc")
        errors = compiled.stdout + compiled.stderr
        assert (compiled.returncode != 0) == bool(errors)
        return errors

    def _npx(self, program):
        words = shlex.split(self._line(f"npx --prefix static {program}"))
        offline = os.environ | {"npm_config_offline": "true", "npm_config_update_notifier": "false"}
        return subprocess.run(words, cwd=self.folder, env=offline, capture_output=True, text=True, timeout=200)
