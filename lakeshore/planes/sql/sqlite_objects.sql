-- The objects in a SQLite file, to which other programs may have added their own.

-- name: objects_on_tables
-- The expected objects, and any other that changes what a write to one of the tables does.
SELECT type, name, sql FROM sqlite_schema
WHERE lower(tbl_name) IN (SELECT value FROM json_each(:tables))
    AND (name IN (SELECT value FROM json_each(:names)) OR sql NOT GLOB 'CREATE INDEX *');
