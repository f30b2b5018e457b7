"""CSV files as spreadsheets save them."""

import pytest
from playwright.sync_api import expect

pytestmark = [pytest.mark.long]

ROWS = [(1, 'Zoë "Z",\nx', "1234.5", "2026-02-13"), (2, None, "0.25", "2026-03-01")]
QUOTED = '"Zoë ""Z"",\nx"'
FILES = {
    "plain": f"full_name,price,day\n{QUOTED},1234.5,2026-02-13\n,0.25,2026-03-01".encode(),
    "typed": f"price, full_name, day\n1234.5, {QUOTED}, 2026-02-13\n0.25, , 2026-03-01".encode(),
    "US": f'\ufeffFull Name,Price,Day,ID,\r\n{QUOTED},"1,234.5",2/13/2026,,\r\n,.25,3/1/2026,,\r\n,,,,\r\n'.encode(),
    "German": f"sep=;\rPreise;;\r\rday;full_name;price\r13.02.2026;{QUOTED};1.234,5\r01.03.2026;;0,25\r".encode("cp1252"),
    "Unicode text": f"full_name\tprice\tday\r\n{QUOTED}\t1\u202f234,5\t13/02/2026\r\n\t0,25\t01/03/2026\r\n".encode("utf-16"),
}
REFUSED = {
    "price\n1.234": "Line 2: 1.234 can be 1.234 or 1234",
    "day\n01/02/26": "years of four digits",
    "price;id\n1.5;1\n2,5;2": "Line 3: 2,5 is no number like 1,234.5",
    'full_name,price\n"😀\n😀",1\nb,much': "At line 4 of the file. Nothing was imported.",
    'full_name\n"open\nb': "Line 2: a quoted value does not end",
    "id,full_name\n1,a,b": "Line 2: b is under no header",
    "id,colour\n1,red": "no column colour",
    "day\n46066.125": "Line 2: 46066.125 is a number",
    "full_name,price\na,1\nb,2\nTotal,3": "Line 4 is the total",
    "full_name\na\0": "Line 2 has a NUL",
    "1,2": "No line names a column",
    "day\n01/02/2026": "can be 2026-02-01 or 2026-01-02",
}


@pytest.fixture
def choose(tab, project):
    project.sql("DROP TABLE IF EXISTS t; CREATE TABLE t (id serial PRIMARY KEY, full_name text, price numeric, day date)")
    tab.open(f"{project.path}/tables?table=t")
    tab.click("Import CSV")
    return lambda data: tab.dialog.get_by_label("CSV file").set_input_files(
        {"name": "a", "mimeType": "text/csv", "buffer": data}
    )


@pytest.mark.parametrize("dialect", FILES)
def test_each_dialect_gives_the_same_rows(tab, project, choose, dialect):
    choose(FILES[dialect])
    expect(tab.dialog).to_contain_text("2 rows, read as")
    tab.photograph("import")
    tab.submit("Import rows")
    assert project.sql("SELECT id, full_name, price::text, day::text FROM t ORDER BY id") == ROWS
    expect(tab.main.get_by_role("columnheader").nth(1)).to_have_text("idinteger · PK")


def test_a_doubtful_file_names_its_line_and_imports_nothing(tab, project, choose):
    for text, message in REFUSED.items():
        choose(text.encode())
        tab.click("Import rows", tab.dialog)
        expect(tab.dialog.get_by_role("alert").last).to_contain_text(message)
    tab.dialog.get_by_label("Date format").select_option("day/month/year")
    tab.submit("Import rows")
    assert project.sql("SELECT day::text FROM t") == [("2026-02-01",)]
