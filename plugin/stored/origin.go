package stored

import "go.etcd.io/bbolt"

// originBucket exists in a database that a release after 0.7.0 has created.
var originBucket = []byte("origin")

// markOrigin adds originBucket to an empty database. It writes nothing to any other database, because the disk may be full.
func markOrigin(db *bbolt.DB) error {
	var isEmpty bool

	err := db.View(func(tx *bbolt.Tx) error {
		first, _ := tx.Cursor().First()
		isEmpty = first == nil

		return nil
	})
	if err != nil || !isEmpty {
		return err
	}

	return db.Update(func(tx *bbolt.Tx) error {
		_, err := tx.CreateBucket(originBucket)
		return err
	})
}

// IsRecent reports whether a release after 0.7.0 has created the database.
func IsRecent(db *bbolt.DB) (isRecent bool) {
	_ = db.View(func(tx *bbolt.Tx) error { // An unknown origin does not count as recent.
		isRecent = tx.Bucket(originBucket) != nil
		return nil
	})

	return isRecent
}
