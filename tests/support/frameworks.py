"""Builds the backends of docs/examples/spring/README.md and docs/examples/laravel/README.md: the page's code, in a
frame from tests/docs."""

import os
import re
import shutil
from collections import defaultdict
from pathlib import Path

from tests.support.processes import ROOT
from tests.support.requirements import skip_or_fail
from tests.support.server import program

JARS = [
    Path("/usr/share/java", f"{name}.jar")
    for name in (
        "spring3-aop", "spring3-beans", "spring3-context", "spring3-core", "spring3-expression", "spring3-jdbc",
        "spring3-orm", "spring3-test", "spring3-transaction", "spring3-web", "spring3-web.servlet",
        "hibernate-core", "hibernate-entitymanager", "hibernate-commons-annotations", "geronimo-jpa_2.0_spec",
        "geronimo-jta-1.2-spec", "javassist", "dom4j", "antlr", "commons-collections3", "jaxb-api", "asm-all",
        "jackson-core", "jackson-databind", "jackson-annotations", "commons-logging", "slf4j-api", "slf4j-simple",
        "jetty9-server", "jetty9-servlet", "jetty9-security", "jetty9-http", "jetty9-io", "jetty9-util",
        "jetty9-util-ajax", "servlet-api", "junit4", "hamcrest", "mariadb-java-client",
    )
]  # fmt: skip
PHP_PACKAGES = [Path("/usr/share/php", name) for name in ("Illuminate/Foundation", "PHPUnit")]

_CLASS_PATH = os.pathsep.join(map(str, [".", *JARS]))
_QUICK_START = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
# Debian's Spring 4.3 is older than Java 17. It needs these to make its proxies, whose stack maps are wrong.
_OLD_PROXIES = ("--add-opens=java.base/java.lang=ALL-UNNAMED", "-Xverify:none")
JAVA = ("java", *_QUICK_START, *_OLD_PROXIES, "-cp", _CLASS_PATH, "app.App")

_BLOCK = re.compile(r"^```(?P<language>\w+)\n(?P<code>.*?)^```", re.MULTILINE | re.DOTALL)
_NAME = re.compile(r"(?:<\?php )?(?://|#) (?:Part of )?(.+)")
_SPRING_TEST = """
@org.junit.runner.RunWith(org.springframework.test.context.junit4.SpringRunner.class)
@org.springframework.test.context.ContextConfiguration(classes = App.class)
@Transactional
public class RoomsTest {
"""


def blocks_of(page: str) -> dict[str, str]:
    """The code of a page, by the file that the first line of each block names, or else by its language."""
    blocks: dict[str, str] = defaultdict(str)
    for block in _BLOCK.finditer((ROOT / "docs" / page).read_text(encoding="utf-8")):
        name = _NAME.match(block["code"])
        blocks[name[1] if name else block["language"]] += block["code"]
    return dict(blocks)


def build_spring(directory: Path) -> list[str]:
    """Write and compile the backend. Returns the statements that make its tables."""
    _require(JARS)
    shutil.copytree(ROOT / "tests/docs/spring", directory, dirs_exist_ok=True)
    files = blocks_of("examples/spring/README.md")
    del files["sh"]
    table_of_the_page = files.pop("sql")
    files["RoomsTest.java"] = _SPRING_TEST + files["RoomsTest.java"] + "}\n"
    imports = (directory / "imports.txt").read_text()
    _write(directory, {name: imports + code if name.endswith(".java") else code for name, code in files.items()})
    options = [f"-J{option}" for option in _QUICK_START]
    options += ["-proc:none", "-parameters", "-cp", _CLASS_PATH, "-d", "."]
    with program("javac", *options, *directory.glob("*.java"), directory=directory) as compiler:
        assert compiler.wait(120) == 0, "\n".join(compiler.lines)
    return [
        table_of_the_page,
        "CREATE TABLE room (code VARCHAR(20) PRIMARY KEY, name TEXT) CHARSET utf8mb4",
        "CREATE TABLE room_history (id SERIAL, channel VARCHAR(40), name TEXT NOT NULL) CHARSET utf8mb4",
    ]


def build_laravel(directory: Path) -> None:
    """Write the backend. ``artisan migrate`` makes its tables."""
    _require(PHP_PACKAGES)
    shutil.copytree(ROOT / "tests/docs/laravel", directory, dirs_exist_ok=True)
    (directory / "bootstrap/cache").mkdir()
    files = blocks_of("examples/laravel/README.md")
    del files["sh"]
    (migration,) = directory.glob("database/migrations/*")
    migration.write_text(migration.read_text().replace("// THE PAGE", files.pop("a migration")))
    files["routes/web.php"] = "<?php\n" + files["routes/web.php"]
    _write(directory, files)


def _write(directory: Path, files: dict[str, str]) -> None:
    for name, code in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(code, encoding="utf-8")


def _require(paths: list[Path]) -> None:
    for path in paths:
        if not path.exists():
            skip_or_fail(f"{path} is not installed (loadtest/harness/prepare.sh)")
