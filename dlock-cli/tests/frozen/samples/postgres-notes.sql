CREATE TABLE public.dlock_fences (
    resource text NOT NULL COLLATE pg_catalog."C",
    token bigint NOT NULL,
    changed timestamp with time zone NOT NULL
);
CREATE TABLE public.dlock_locks (
    key text NOT NULL COLLATE pg_catalog."C",
    version bigint NOT NULL,
    record text NOT NULL,
    holders text NOT NULL,
    expires timestamp with time zone,
    last_token bigint DEFAULT 0 NOT NULL,
    changed timestamp with time zone NOT NULL
)
WITH (fillfactor='50');
COMMENT ON TABLE public.dlock_locks IS 'dlock schema 2';
INSERT INTO public.dlock_locks VALUES ('importnote', 880691246125191765, '{"v":1,"write":"34f6614510d04e7d9b0274bb63c8150c","erased":[],"runs":[{"n":1799156601872,"a":2984366060,"s":"succeeded","t":1799156601872,"f":1799156601875903,"o":"batch-7","d":33,"l":"worker"},{"n":1799156601783,"a":477782207,"s":"failed","t":1799156601783,"f":1799156601782473,"o":"batch-7","d":36,"l":"worker","e":"exit status 3"}]}', '', NULL, 0, '2027-01-05 13:43:21.911578+00');
INSERT INTO public.dlock_locks VALUES ('import', -6742787688092697707, '{"v":1,"last_token":1799156601875903,"last_exclusive":1799156601875903}', '', NULL, 1799156601875903, '2027-01-05 13:43:21.912724+00');
ALTER TABLE ONLY public.dlock_fences
    ADD CONSTRAINT dlock_fences_pkey PRIMARY KEY (resource);
ALTER TABLE ONLY public.dlock_locks
    ADD CONSTRAINT dlock_locks_pkey PRIMARY KEY (key);
