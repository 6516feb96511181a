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
INSERT INTO public.dlock_locks VALUES ('Pin/user:{42} 50%.ä', 7568458319751958532, '{"v":1,"last_token":1799156329954157,"last_exclusive":1799156329954157}', '', NULL, 1799156329954157, '2027-01-05 13:38:49.97705+00');
ALTER TABLE ONLY public.dlock_fences
    ADD CONSTRAINT dlock_fences_pkey PRIMARY KEY (resource);
ALTER TABLE ONLY public.dlock_locks
    ADD CONSTRAINT dlock_locks_pkey PRIMARY KEY (key);
