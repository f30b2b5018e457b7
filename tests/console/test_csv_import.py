"""CSV files as spreadsheets save them."""

import pytest
from playwright.sync_api import expect

pytestmark = [pytest.mark.long]

ROWS = [(1, 'Zoë "Z",\nx', "1234.5", "2026-02-13"), (2, None, "0.25", "2026-03-01")]
QUOTED = '"Zoë ""Z"",\nx"'
FILES = {
    "plain": (f"full_name,price,day\n{QUOTED},1234.5,2026-02-13\n,0.25,2026-03-01", "UTF-8"),
    "typed": (f"price, full_name, day\n1234.5, {QUOTED}, 2026-02-13\n0.25, , 2026-03-01", "UTF-8"),
    "US": (f'\ufeffFull Name,Price,Day,ID,\r\n{QUOTED},"1,234.5",2/13/2026,,\r\n,.25,3/1/2026,,\r\n,,,,\r\n', "UTF-8"),
    "German": (f"sep=;\rPreise;;\r\rday;full_name;price\r13.02.2026;{QUOTED};1.234,5\r01.03.2026;;0,25\r", "Windows-1252"),
    "Mac": (f"day;full_name;price\r13.02.2026;{QUOTED};1.234,5\r01.03.2026;;0,25\r", "macintosh"),
    "Unicode": (f"\ufefffull_name\tprice\tday\r\n{QUOTED}\t1\u202f234,5\t13/02/2026\r\n\t0,25\t01/03/2026\r\n", "UTF-16LE"),
}
COLUMNS = "id serial PRIMARY KEY, full_name varchar(20), price numeric, day date"
REFUSED = {
    "price\n1.234": "Line 2: 1.234 can be 1.234 or 1234",
    "day\n01/02/26": "Line 2: 01/02/26 names no century",
    "price;id\n1.5;1\n2,5;2": "Line 3: 2,5 is no number like 1,234.5",
    'full_name,price\n"😀\n😀",1\nb,much': "At line 4 of the file, in the column price.",
    f"full_name\na\n{'b' * 21}": "Line 3: the value of full_name is too long for character varying(20)",
    'full_name\n"open\nb': "Line 2: a quoted value does not end",
    "id,full_name\n1,a,b": "Line 2: b is under no header",
    "id,colour\n1,red": "no column colour",
    "id\n1\n1": "Key (id)=(1) already exists.Nothing was imported.",
    "day\n46066.125": "Line 2: 46066.125 is no clear date",
    "day\n2026-01-31\n2026-02-31": "At line 3 of the file, in the column day.",
    "full_name;price\na;10,50\nb;20,25\nErgebnis;30,75": "Line 4 has the total",
    "full_name;price\na;3,33\nb;3,33\nc;3,33\n;10,00\nPage 1;": "Line 5 has the total",
    "full_name\na\0": "Line 2 has a NUL",
    "price\n12.50 €": "Line 2: 12.50 € has a unit",
    "day\n2026-01-31 14:30 IST": "IST can mean several zones",
    'full_name,price\r"a\rb",1\rb,much': "At line 4 of the file",
    "price\n10\n-10\n0": "Line 4 has the total",
    "1,2": "No line names a column",
    "day\n05 01 2026": "can be 2026-01-05 or 2026-05-01",
}


def open_import(tab, project, columns):
    project.sql(f"DROP TABLE IF EXISTS t; CREATE TABLE t ({columns})")
    tab.open(f"{project.path}/tables?table=t")
    tab.click("Import CSV")


def choose(tab, text, encoding="UTF-8"):
    tab.dialog.get_by_label("CSV file").set_input_files({"name": "a", "mimeType": "text/csv", "buffer": text.encode(encoding)})


@pytest.mark.parametrize("dialect", FILES)
def test_each_dialect_gives_the_same_rows(tab, project, dialect):
    text, encoding = FILES[dialect]
    open_import(tab, project, COLUMNS)
    choose(tab, text, encoding)
    if encoding != "UTF-8":
        expect(tab.dialog.get_by_role("alert")).to_contain_text("The file is not UTF-8 text")
        tab.dialog.get_by_label("Encoding").select_option(encoding)
    expect(tab.dialog).to_contain_text("2 rows. These lines")
    tab.photograph("import")
    tab.submit("Import rows")
    assert project.sql("SELECT id, full_name, price::text, day::text FROM t ORDER BY id") == ROWS
    expect(tab.main.get_by_role("columnheader").nth(1)).to_have_text("idinteger · PK")


def test_a_doubtful_file_names_its_line_and_imports_nothing(tab, project):
    open_import(tab, project, COLUMNS)
    for text, message in REFUSED.items():
        choose(tab, text)
        tab.click("Import rows", tab.dialog)
        expect(tab.dialog.locator("form > div > [role=alert]")).to_contain_text(message)
    tab.submit("Import rows", {"Date format": "day/month/year"})
    assert project.sql("SELECT day::text FROM t") == [("2026-01-05",)]


def test_the_answers_decide_what_is_stored_also_in_domains(tab, project):
    project.sql("CREATE DOMAIN amount AS numeric; CREATE DOMAIN price AS amount CHECK (VALUE > 0); CREATE DOMAIN day AS date")
    open_import(tab, project, "phone text, price price, day day, paid bool")
    choose(tab, "phone;price\na;1\nb;-1")
    expect(tab.dialog.get_by_role("alert")).to_contain_text("At line 3 of the file, in the column price.")
    choose(tab, "phone;price;day;paid\n'+49 30 123;1.234;1/5/26;WAHR\nb;1;2/5/85;FALSCH\n;1.235;Summe;\nSeite 1;;;")
    answers = {
        "Such apostrophes": "Remove them",
        "Number format": "1.234,5",
        "Line 4": "Leave it out, with all lines below",
        "Years of two digits": "1930 to 2029",
        "Date format": "month/day/year",
    }
    tab.submit("Import rows", answers)
    assert project.sql("SELECT phone, price::text, day::text, paid FROM t") == [
        ("+49 30 123", "1234", "2026-01-05", True),
        ("b", "1", "1985-02-05", False),
    ]


@pytest.mark.parametrize(
    ("kind", "cells", "answers", "stored"),
    [
        ("date", ["26/01/31"], {"Years of two": "2000 to 2099", "Date format": "year/month/day"}, ["2026-01-31"]),
        (
            "timestamptz",
            ["2026-01-31 14:30 GMT+5:30", "2026-01-31 2:30\u202fPM UTC-03:00", "2026-01-31 14:30 Etc/GMT+1"],
            {},
            ["2026-01-31 09:00:00+00", "2026-01-31 17:30:00+00", "2026-01-31 15:30:00+00"],
        ),
        ("numeric", ["12,5%"], {"The % in v": "Divide by 100"}, ["0.125"]),
        ("numeric", ["(R$ 1,234.50)", "R$ 1,23,456.00"], {"The R$ in v": "Store the number alone"}, ["-1234.50", "123456.00"]),
        (
            "int",
            [1, 2, 3, 40, 50, 90, 93],
            {f"Line {n}": "Leave out only this line" for n in (5, 8, 9)},
            ["1", "2", "40", "50"],
        ),
        ("text", ["Müller, Hans"], {}, ["Müller, Hans"]),
    ],
)
def test_the_values_of_other_countries(tab, project, kind, cells, answers, stored):
    open_import(tab, project, f"v {kind}")
    choose(tab, "\r\n".join(["sep=;", "v", *map(str, cells)]))
    tab.submit("Import rows", answers)
    assert [text for (text,) in project.sql("SELECT v::text FROM t")] == stored


def test_nothing_is_imported_after_a_preview_for_another_definition(tab, project):
    open_import(tab, project, "v numeric")
    choose(tab, "v\n12.3456")
    project.sql("ALTER TABLE t ALTER v TYPE numeric(10, 2)")
    tab.click("Import rows", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("Someone has changed the definition of t")
    assert project.sql("TABLE t") == []


def test_a_value_that_postgres_would_change_needs_consent(tab, project):
    open_import(tab, project, "cost money, price numeric(10, 2), day date, at timestamptz, ratio real, doc json")
    choose(tab, "cost;price;day;at;ratio;doc\n12,50 $;12,3456;31.01.2026 14:30;31.01.2026 14:30;0,1234567;{}\n;1,5;;;;")
    tab.dialog.get_by_label("The $ in cost").select_option("Store the number alone")
    expect(tab.dialog).to_contain_text("A time without a zone is read as")
    changes = ["price", "12.3456", "12.35", "day", "2026-01-31 14:30", "2026-01-31"]
    expect(tab.dialog.get_by_role("grid").last.get_by_role("gridcell")).to_have_text(changes)
    tab.photograph("import-changes")
    tab.click("Import rows", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("would change the listed values")
    tab.dialog.get_by_label("Store the changed values").check()
    tab.submit("Import rows")
    assert project.sql("SELECT cost::numeric::text, price::text FROM t") == [("12.50", "12.35"), (None, "1.50")]


def test_ids_are_kept_and_the_next_row_gets_a_new_one(tab, project):
    open_import(tab, project, "id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, twice int GENERATED ALWAYS AS (2 * id) STORED")
    choose(tab, "id,twice\n" + "".join(f"{n},0\n" for n in range(1, 21)))
    expect(tab.dialog).to_contain_text("Left out: twice, which Postgres computes.")
    expect(tab.dialog.get_by_role("gridcell")).to_have_text(["1", "2", "3", "18", "19", "20"])
    tab.submit("Import rows")
    assert project.sql("INSERT INTO t DEFAULT VALUES RETURNING id") == [(21,)]
