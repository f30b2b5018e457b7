"""The table browser. What it changes is checked in Postgres."""

import json
from urllib.parse import urlencode

import pytest
from playwright.sync_api import expect

pytestmark = [pytest.mark.long]

ODD = '"a ""b\'; --"'


def open_table(tab, project, name, /, **query):
    tab.open(f"{project.path}/tables?{urlencode({'table': name, **query})}")


def edit(tab, cell, fields):
    tab.cells.get_by_text(cell, exact=True).first.dblclick()
    fill(tab, fields)


def fill(tab, fields):
    for name, value in fields.items():
        if value in ("NULL", "DEFAULT", "Value"):
            tab.dialog.get_by_label(f"Kind of value for {name}", exact=True).select_option(value)
        else:
            tab.dialog.get_by_label(name, exact=True).fill(value)


def confirm(tab, button):
    """Returns the statement, after checking that the preview is what the browser sent."""
    shown = tab.dialog.locator("pre").text_content()
    with tab.page.expect_request(lambda request: request.url.endswith("/sql") and "query" in request.post_data_json) as sent:
        tab.submit(button)
    assert sent.value.post_data_json["query"] == shown
    return shown


def refused_as_changed(tab):
    tab.click("Update row", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("another session has changed or deleted it")
    tab.click("Cancel", tab.dialog)


def add_filter(tab, column, operator, value=None):
    tab.page.get_by_label("Filter column").select_option(column)
    tab.page.get_by_label("Filter operator").select_option(operator)
    if value is not None:
        tab.page.get_by_label("Filter value").fill(value)
    tab.click("Filter")


def test_page_order_and_filters_are_in_the_address(tab, project):
    project.sql(
        "CREATE TABLE paged (id int PRIMARY KEY, down int, note text);"
        "INSERT INTO paged SELECT g, -g, CASE g WHEN 7 THEN '5%\\''X' WHEN 8 THEN '' END FROM generate_series(1, 300) g"
    )
    tab.open(f"{project.path}/tables")
    tab.main.get_by_role("link", name="paged").click()
    tab.click("Next")
    expect(tab.cells.first).to_have_text("201")
    tab.click("down")
    expect(tab.cells.first).to_have_text("300")
    add_filter(tab, "note", "is not null")
    expect(tab.cells).to_have_text(["8", "-8", "", "7", "-7", "5%\\'X"])
    tab.page.reload()
    expect(tab.cells).to_have_text(["8", "-8", "", "7", "-7", "5%\\'X"])
    add_filter(tab, "note", "contains", "%\\'x")
    expect(tab.cells).to_have_text(["7", "-7", "5%\\'X"])
    add_filter(tab, "id", ">", "many")
    expect(tab.page.get_by_role("alert")).to_contain_text("invalid input syntax for type integer")
    tab.click("Remove the filter id > many")
    expect(tab.cells).to_have_count(3)
    tab.main.get_by_role("link", name="Indexes").click()
    expect(tab.main).to_contain_text("CREATE UNIQUE INDEX paged_pkey")
    tab.page.go_back()
    expect(tab.cells).to_have_count(3)


def test_a_bad_link_says_what_is_wrong(tab, project):
    project.sql("CREATE TABLE linked (id int)")
    for query, shown in (
        ({"filter": json.dumps([["id", "= 1 OR id =", "2"]])}, "There is no operator"),
        ({"filter": json.dumps([["gone", "=", "2"]])}, "has no column gone"),
        ({"filter": '[["id"'}, "filter in this link is incomplete"),
        ({"schema": "gone"}, "has no gone.linked"),
        ({"database": "gone"}, 'database "gone" does not exist'),
    ):
        open_table(tab, project, "linked", **query)
        expect(tab.main).to_contain_text(shown)


def test_an_edit_changes_exactly_the_chosen_values_of_one_row(tab, project):
    project.sql(
        f"""CREATE TABLE {ODD} (big bigint, {ODD} text, emptied text, nulled text, doc json, raw bytea, list text[], lines text,
            reset int DEFAULT 5, twice bigint GENERATED ALWAYS AS (big * 2) STORED, PRIMARY KEY ({ODD}, big));
        INSERT INTO {ODD} SELECT big, part, NULL, '', '{{}}', '\\x00', '{{}}', E'a\\r\\nb', 1
        FROM unnest('{{9007199254740992,9007199254740993}}'::bigint[]) big, unnest(ARRAY['k\\''', 'z']) part;
        ALTER ROLE neondb_owner SET standard_conforming_strings = off"""
    )
    everything = f"SELECT big, {ODD}, emptied, nulled, doc::text, raw, list, lines, reset, twice FROM {ODD} ORDER BY 2, 1"
    before, document = project.sql(everything), '{"n": 9007199254740993,  "s": "\\\\\'"}'
    open_table(tab, project, "a \"b'; --")
    values = {"emptied": "Value", "nulled": "NULL", "doc": document, "raw": "\\x00ff", "list": '{"a,b",NULL,""}'}
    edit(tab, "9007199254740993", values | {"reset": "DEFAULT"})
    expect(tab.dialog.get_by_label("twice", exact=True)).to_be_disabled()
    tab.photograph("edit-row")
    assert "lines" not in confirm(tab, "Update row")
    project.sql("ALTER ROLE neondb_owner RESET standard_conforming_strings")
    changed = (2**53 + 1, "k\\'", "", None, document, b"\0\xff", ["a,b", None, ""], "a\r\nb", 5, 2**54 + 2)
    assert project.sql(everything) == [before[0], changed, *before[2:]]


def test_rows_are_inserted_and_deleted(tab, project):
    project.sql(
        """CREATE TABLE lists (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, title varchar(5) DEFAULT 'new', note text);
        CREATE TABLE items (list int REFERENCES lists ON DELETE CASCADE)"""
    )
    open_table(tab, project, "lists")
    for fields in ({}, {"title": "NULL", "note": "Value"}, {"title": "it's"}):
        tab.click("Insert row")
        fill(tab, fields)
        confirm(tab, "Insert row")
    assert project.sql("TABLE lists ORDER BY 1") == [(1, "new", None), (2, None, ""), (3, "it's", None)]
    edit(tab, "it's", {"title": "too long"})
    tab.click("Update row", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("value too long")
    expect(tab.dialog.get_by_label("title", exact=True)).to_have_value("too long")
    tab.click("Cancel", tab.dialog)
    tab.cells.first.click()
    tab.page.keyboard.press("Space")
    tab.page.get_by_label("Select row 3").check()
    tab.click("Delete 2")
    expect(tab.dialog).to_contain_text("Rows of items that refer to a deleted row are deleted too")
    tab.photograph("delete-rows")
    confirm(tab, "Delete 2 rows")
    assert project.sql("SELECT id FROM lists") == [(2,)]


def test_a_row_that_changed_in_between_is_left_alone(tab, project):
    project.sql("CREATE TABLE raced (id int PRIMARY KEY, v text); INSERT INTO raced VALUES (1, 'one'), (2, 'two')")
    open_table(tab, project, "raced")
    edit(tab, "one", {"v": "mine"})
    project.sql("UPDATE raced SET v = 'theirs' WHERE id = 1")
    refused_as_changed(tab)
    expect(tab.cells).to_have_text(["1", "theirs", "2", "two"])
    for row in (1, 2):
        tab.page.get_by_label(f"Select row {row}").check()
    tab.click("Delete 2")
    project.sql("UPDATE raced SET v = 'kept' WHERE id = 2")
    confirm(tab, "Delete 2 rows")
    expect(tab.page.locator(".toast.bad")).to_contain_text("Deleted 1 of 2 rows")
    assert project.sql("TABLE raced") == [(2, "kept")]


@pytest.mark.parametrize(
    ("name", "setup"),
    [
        ("twins", "CREATE TABLE twins (k int, v text); INSERT INTO twins VALUES (1, 'same'), (1, 'same')"),
        (
            "parted",
            """CREATE TABLE parted (k int, v text) PARTITION BY LIST (k); CREATE TABLE p1 PARTITION OF parted FOR VALUES IN (1);
            CREATE TABLE p2 PARTITION OF parted DEFAULT; INSERT INTO parted VALUES (1, 'same'), (2, 'same')""",
        ),
        (
            "elder",
            """CREATE TABLE elder (k int PRIMARY KEY, v text); CREATE TABLE heir () INHERITS (elder);
            INSERT INTO elder VALUES (1, 'same'); INSERT INTO heir VALUES (1, 'same')""",
        ),
        (
            "paired",
            """CREATE TYPE pair AS (a int, b int); CREATE TABLE paired (k pair PRIMARY KEY, v text);
            INSERT INTO paired VALUES ('(1,)', 'same'), ('(1,2)', 'same')""",
        ),
    ],
)
def test_one_of_two_similar_rows_is_edited(tab, project, name, setup):
    project.sql(setup)
    open_table(tab, project, name)
    edit(tab, "same", {"v": "other"})
    confirm(tab, "Update row")
    assert project.sql(f"SELECT v FROM {name} ORDER BY 1") == [("other",), ("same",)]


def test_a_row_without_a_key_is_not_confused_with_the_one_that_takes_its_place(tab, project):
    project.sql("CREATE TABLE moved AS SELECT unnest('{first,second}'::text[]) AS v")
    open_table(tab, project, "moved")
    edit(tab, "first", {"v": "wrong"})
    project.sql("DELETE FROM moved WHERE v = 'first'")
    project.sql("VACUUM FULL moved")
    refused_as_changed(tab)
    assert project.sql("TABLE moved") == [("second",)]


def test_each_tab_has_an_address_and_a_reference_leads_to_its_row(tab, project):
    project.sql(
        """CREATE SCHEMA hr; CREATE TABLE hr.teams (site text, n int, name text, PRIMARY KEY (n, site));
        CREATE TABLE staff (age int CHECK (age > 17), site text, team int,
            FOREIGN KEY (team, site) REFERENCES hr.teams ON DELETE SET NULL);
        INSERT INTO hr.teams VALUES ('x', 1, 'red'), ('y', 1, 'blue'); INSERT INTO staff VALUES (30, 'y', 1);
        CREATE TRIGGER quiet BEFORE UPDATE ON staff FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();
        ALTER TABLE staff DISABLE TRIGGER quiet; CREATE POLICY adults ON staff FOR SELECT USING (age > 20);
        CREATE VIEW ages AS SELECT age FROM staff"""
    )
    for name, shown in {
        "columns": ["age", "integer"],
        "foreign-keys": ["hr.teams (n, site)", "Set NULL", "No table refers to it"],
        "constraints": ["CHECK (age > 17)"],
        "triggers": ["BEFORE UPDATE ON staff", "disabled"],
        "policies": ["(age > 20)", "these policies have no effect"],
    }.items():
        open_table(tab, project, "staff", tab=name)
        tab.photograph(f"table-{name}")
        for text in shown:
            expect(tab.main).to_contain_text(text)
    open_table(tab, project, "staff")
    tab.page.get_by_title("Open the row in teams").first.click()
    expect(tab.cells).to_have_text(["y", "1", "blue"])
    tab.photograph("table-filtered")
    tab.main.get_by_role("link", name="Foreign keys").click()
    expect(tab.row("staff_team_site_fkey")).to_contain_text("public.staff (team, site)")
    open_table(tab, project, "ages")
    expect(tab.main).to_contain_text("Rows of this view cannot be edited here")
    expect(tab.cells).to_have_text(["30"])


def test_a_replica_offers_no_changes(tab, project):
    project.sql("CREATE TABLE copied AS SELECT 1")
    replica = project.api("POST", "/endpoints", {"endpoint": {"branch_id": project.main, "type": "read_only"}})["endpoint"]
    open_table(tab, project, "copied", endpoint=replica["id"])
    tab.click("Start endpoint")
    expect(tab.main).to_contain_text("This connection is read-only")
    assert tab.main.get_by_role("button", name="Insert row").count() == 0
