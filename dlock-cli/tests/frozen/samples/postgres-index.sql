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
INSERT INTO public.dlock_locks VALUES ('dlock-doctor', 8723870128628328751, '{"v":1,"last_token":1799156496274897,"last_exclusive":1799156496274897}', '', NULL, 1799156496274897, '2027-01-05 13:41:36.269371+00');
INSERT INTO public.dlock_locks VALUES ('Pin/user:{42} 50%.ä', 2457862853660559897, '{"v":1,"last_token":1799156496314330,"last_exclusive":1799156496314330}', '', NULL, 1799156496314330, '2027-01-05 13:41:36.352187+00');
ALTER TABLE ONLY public.dlock_fences
    ADD CONSTRAINT dlock_fences_pkey PRIMARY KEY (resource);
ALTER TABLE ONLY public.dlock_locks
    ADD CONSTRAINT dlock_locks_pkey PRIMARY KEY (key);
CREATE INDEX dlock_locks_in_use ON public.dlock_locks USING btree (expires) WHERE ((record !~~ '{"v":1,"last_token":%}'::text) OR (record ~~ '%]}'::text) OR (key ~~ '%note'::text));
