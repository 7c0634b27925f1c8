create table accounts (name text primary key, password text);
-- The password is "sesame".
insert into accounts values ('writer', '{SHA}CEo1Ae3vaEXy8eQZjsOiuBz1xrw=');
