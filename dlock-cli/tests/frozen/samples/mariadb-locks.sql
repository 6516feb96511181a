CREATE TABLE `dlock_fences` (
  `resource` varbinary(255) NOT NULL,
  `token` bigint(20) NOT NULL,
  `changed` datetime(6) NOT NULL,
  PRIMARY KEY (`resource`)
) ENGINE=InnoDB DEFAULT CHARSET=latin1 COLLATE=latin1_swedish_ci;
CREATE TABLE `dlock_locks` (
  `key` varbinary(255) NOT NULL,
  `version` bigint(20) NOT NULL,
  `record` mediumtext CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci NOT NULL,
  `holders` text CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci NOT NULL,
  `expires` datetime(6) DEFAULT NULL,
  `last_token` bigint(20) NOT NULL DEFAULT 0,
  `changed` datetime(6) NOT NULL,
  PRIMARY KEY (`key`)
) ENGINE=InnoDB DEFAULT CHARSET=latin1 COLLATE=latin1_swedish_ci COMMENT='dlock schema 2';
INSERT INTO `dlock_locks` VALUES
(0x50696E2F757365723A7B34327D203530252EC3A4,-794558748851853942,'{\"v\":1,\"last_token\":1799156331670169,\"last_exclusive\":1799156331670169}','',NULL,1799156331670169,'2027-01-05 13:38:51.712347');
