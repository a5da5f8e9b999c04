create table if not exists migrations (id serial, name text);
insert into migrations (name) values ('one');
